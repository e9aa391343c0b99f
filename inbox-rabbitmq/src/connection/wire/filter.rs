//! [`Filter`], which removes the parts of a delivery that would make lapin close the connection, and saves them
//! separately.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use lapin::protocol::constants::{FRAME_BODY, FRAME_END, FRAME_HEADER, FRAME_HEARTBEAT, FRAME_METHOD, FRAME_MIN_SIZE};
use lapin::types::DeliveryTag;
use lapin::types::parsing::parse_field_table;
use parking_lot::Mutex;

use super::version::Version;
use crate::message::withheld::{Withheld, is_readable, take_short_string};

/// The number of bytes before a frame's payload: the frame type, channel and payload size.
const FRAME_PREFIX_LEN: usize = 7;

// The class id and method id at the start of a method frame's payload.
const CONNECTION_START: [u8; 4] = [0, 10, 0, 10];
const BASIC_CANCEL: [u8; 4] = [0, 60, 0, 30];
const BASIC_DELIVER: [u8; 4] = [0, 60, 0, 60];

/// The offset of the properties in a content header. They follow the class id, weight and body size.
const PROPERTIES_OFFSET: usize = 12;

/// The information that the [`Filter`] extracts from a connection. Assumes at most one subscription per connection.
#[derive(Debug, Default)]
pub(crate) struct Observed {
    version: OnceLock<Version>,
    is_cancelled: AtomicBool,
    withheld: Mutex<BTreeMap<DeliveryTag, Withheld>>,
}

impl Observed {
    /// Returns the RabbitMQ version, if the server reported one in its handshake.
    pub(crate) fn version(&self) -> Option<Version> {
        self.version.get().copied()
    }

    /// Returns whether the server has cancelled the subscription.
    pub(crate) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }

    /// Returns and forgets the raw parts of this delivery that the [`Filter`] hid from lapin, if any. The filter hides
    /// parts that lapin might fail to decode.
    pub(crate) fn take_withheld(&self, tag: DeliveryTag) -> Option<Withheld> {
        self.withheld.lock().remove(&tag)
    }
}

/// Splits the incoming bytes into AMQP frames, and rewrites delivery frames that lapin could not decode. Malformed or
/// unrecognized input passes through unchanged, so that lapin reports the protocol error.
pub(super) struct Filter {
    observed: Arc<Observed>,
    /// An incomplete frame, buffered until the rest arrives.
    partial: Vec<u8>,
    /// The tag of the last `basic.deliver`, until its content header frame arrives.
    delivery: Option<DeliveryTag>,
    /// Set once the server sends something that is not an AMQP frame. Frame boundaries are unknown from then on, so all
    /// further input passes through unchanged.
    is_other_protocol: bool,
}

impl Filter {
    pub(super) const fn new(observed: Arc<Observed>) -> Self {
        Self {
            observed,
            partial: Vec::new(),
            delivery: None,
            is_other_protocol: false,
        }
    }

    pub(super) fn pass(&mut self, input: &[u8], output: &mut VecDeque<u8>) {
        if self.is_other_protocol {
            output.extend(input);
            return;
        }
        let mut bytes = mem::take(&mut self.partial);
        bytes.extend_from_slice(input);
        let mut rest = &bytes[..];
        while let Some(&[kind, _, _, size @ ..]) = rest.first_chunk::<FRAME_PREFIX_LEN>() {
            if !matches!(kind, FRAME_METHOD | FRAME_HEADER | FRAME_BODY | FRAME_HEARTBEAT) {
                // This is not an AMQP frame, so its size field is garbage. Forward the bytes instead of waiting for
                // more.
                self.is_other_protocol = true;
                output.extend(mem::take(&mut rest));
                break;
            }
            let length = (u32::from_be_bytes(size) as usize).saturating_add(FRAME_PREFIX_LEN + 1);
            let Some(frame) = rest.split_off(..length) else { break };
            let payload = &frame[FRAME_PREFIX_LEN..length - 1];
            let replacement = match kind {
                _ if !frame.ends_with(&[FRAME_END]) => None,
                FRAME_METHOD => self.method(payload),
                FRAME_HEADER => self.content_header(payload, length),
                _ => None,
            };
            match replacement {
                None => output.extend(frame),
                Some(payload) => {
                    output.extend(&frame[..FRAME_PREFIX_LEN - size.len()]);
                    output.extend(u32::try_from(payload.len()).unwrap_or(u32::MAX).to_be_bytes());
                    output.extend(payload.into_iter().chain([FRAME_END]));
                }
            }
        }
        let passed = bytes.len() - rest.len();
        bytes.drain(..passed);
        self.partial = bytes;
    }

    /// Inspects a method frame. Returns a replacement payload if the frame must be rewritten.
    fn method(&mut self, payload: &[u8]) -> Option<Vec<u8>> {
        let (&method, arguments) = payload.split_first_chunk()?;
        match method {
            BASIC_DELIVER => return self.deliver(arguments),
            BASIC_CANCEL => self.observed.is_cancelled.store(true, Ordering::Relaxed),
            CONNECTION_START => {
                // Skip the two protocol version bytes that precede the server properties.
                let (_, properties) = parse_field_table(arguments.get(2..)?).ok()?;
                let _ = self.observed.version.set(Version::of(&properties)?);
            }
            _ => {}
        }
        None
    }

    fn deliver(&mut self, arguments: &[u8]) -> Option<Vec<u8>> {
        let mut rest = arguments;
        let _consumer = take_short_string(&mut rest)?;
        let (&[tag @ .., _is_redelivered], mut route) = rest.split_first_chunk::<9>()?;
        let before_route = &arguments[..arguments.len() - route.len()];
        let exchange = take_short_string(&mut route)?;
        let key = take_short_string(&mut route)?;
        let tag = *self.delivery.insert(DeliveryTag::from_be_bytes(tag));
        if str::from_utf8(exchange).is_ok() && str::from_utf8(key).is_ok() {
            return None;
        }
        self.observed.withheld.lock().entry(tag).or_default().route = Some([exchange, key].map(Vec::from));
        let two_empty_strings = [0, 0];
        Some([&BASIC_DELIVER, before_route, &two_empty_strings].concat())
    }

    fn content_header(&mut self, payload: &[u8], frame_length: usize) -> Option<Vec<u8>> {
        let tag = self.delivery.take()?;
        let (before, properties) = payload.split_at_checked(PROPERTIES_OFFSET)?;
        // Hide the properties from lapin if it cannot decode them, or if their frame may be too large. RabbitMQ sends
        // all properties in one frame, even if that exceeds the negotiated `frame_max`. Only a frame of up to
        // `FRAME_MIN_SIZE` bytes is valid under every possible `frame_max`.
        if frame_length <= FRAME_MIN_SIZE as usize && is_readable(properties) {
            return None;
        }
        self.observed.withheld.lock().entry(tag).or_default().properties = Some(properties.into());
        let no_properties = [0, 0];
        Some([before, &no_properties].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delivery(key: &[u8], properties: &[u8]) -> Vec<u8> {
        let frame = |kind: u8, parts: &[&[u8]]| {
            let payload = parts.concat();
            let size = u32::try_from(payload.len()).unwrap().to_be_bytes();
            [&[kind, 0, 1], &size[..], &payload, &[FRAME_END]].concat()
        };
        let method = frame(FRAME_METHOD, &[&BASIC_DELIVER, b"\x01c\0\0\0\0\0\0\0\x07\0\0", key]);
        let header = frame(FRAME_HEADER, &[b"\0\x3c\0\0\0\0\0\0\0\0\0\x01", properties]);
        [method, header, frame(FRAME_BODY, &[b"\xff"])].concat()
    }

    fn assert_unchanged(input: &[u8]) {
        for size in 1..=input.len() {
            let (mut filter, mut output) = (Filter::new(Arc::default()), VecDeque::new());
            input.chunks(size).for_each(|chunk| filter.pass(chunk, &mut output));
            assert_eq!(output, input, "in chunks of {size}");
        }
    }

    #[test]
    fn another_protocol_passes_whole() {
        assert_unchanged(b"AMQP\0\0\x09\x01");
    }

    #[test]
    fn frame_with_a_wrong_end_is_not_repaired() {
        let bytes = delivery(b"\x01\xff", b"\x80\0\x01\xff").into_iter();
        let broken: Vec<_> = bytes.map(|byte| if byte == FRAME_END { 0 } else { byte }).collect();
        assert_unchanged(&broken);
    }

    #[test]
    fn output_is_the_same_however_the_input_is_split() {
        let readable = delivery(b"\x01k", b"\x80\0\x01t");
        let input = [delivery(b"\x01\xff", b"\x80\0\x01\xff"), readable.clone()].concat();
        for size in 1..=input.len() {
            let (mut filter, mut output) = (Filter::new(Arc::default()), VecDeque::new());
            input.chunks(size).for_each(|chunk| filter.pass(chunk, &mut output));
            assert_eq!(output, [delivery(b"\0", b"\0\0"), readable.clone()].concat());
            let withheld = filter.observed.take_withheld(7).unwrap();
            assert_eq!(withheld.route.unwrap()[1], b"\xff");
            assert_eq!(withheld.properties.unwrap(), b"\x80\0\x01\xff");
        }
    }
}
