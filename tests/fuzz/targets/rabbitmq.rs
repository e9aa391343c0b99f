//! The client can read any delivery behind the filter, and nothing is lost. The filter's output does not depend on how its input
//! is split. The input is read both as `exchange|key|properties`, and as what a server sends.
#![no_main]

#[path = "../../../inbox-rabbitmq/src/error.rs"]
mod error;
#[path = "../../../inbox-rabbitmq/src/connection/wire/filter.rs"]
mod filter;
#[path = "../../../inbox-rabbitmq/src/message/mod.rs"]
mod message;
#[path = "../../../inbox-rabbitmq/src/connection/wire/version.rs"]
mod version;

use std::collections::VecDeque;
use std::sync::Arc;

use amq_protocol::frame::{AMQPFrame, parse_frame};
use inbox_fuzz::parts;
use lapin::message::Delivery;
use lapin::protocol::AMQPClass;
use lapin::protocol::basic::{AMQPMethod, parse_properties};
use lapin::protocol::constants::{FRAME_END, FRAME_HEADER, FRAME_METHOD, FRAME_MIN_SIZE};

use self::filter::{Filter, Observed};
use self::message::properties::to_headers;

const TAG: u64 = 7;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    check_stream(input);
    let [exchange, key, properties] = parts(input);
    if exchange.len() < 256 && key.len() < 256 {
        check_delivery([exchange, key], properties);
    }
});

fn check_stream(input: &[u8]) {
    let (whole, _) = filtered(input, usize::MAX);
    for size in [1, 5, 23] {
        assert_eq!(filtered(input, size).0, whole);
    }
    assert_eq!(frame_ends(&whole), frame_ends(input), "a broken frame stays broken");
}

fn check_delivery(route: [&[u8]; 2], properties: &[u8]) {
    let [exchange, key] = route.map(|name| [&[name.len() as u8], name].concat());
    let method = frame(
        FRAME_METHOD,
        &[b"\0\x3c\0\x3c\x01c", &TAG.to_be_bytes(), &[1], &exchange, &key],
    );
    let header = frame(FRAME_HEADER, &[b"\0\x3c\0\0", &[0; 8], properties]);
    let (output, observed) = filtered(&[method, header].concat(), usize::MAX);
    let mut delivery = read_as_client(&output);
    let withheld = observed.take_withheld(TAG);

    let passed = [&delivery.exchange, &delivery.routing_key].map(|name| Vec::from(name.as_str()));
    assert_eq!(
        withheld.as_ref().and_then(|it| it.route.clone()).unwrap_or(passed),
        route
    );
    let kept = withheld.as_ref().and_then(|it| it.properties.as_ref());
    assert!(kept.is_none_or(|kept| kept == properties));

    let unreadable = withheld.and_then(|withheld| withheld.restore(&mut delivery));
    let headers = to_headers(&delivery.properties);
    if let Ok(([], sent)) = parse_properties(properties) {
        assert_eq!(headers, to_headers(&sent));
        assert_eq!(
            unreadable.is_none(),
            route.iter().all(|name| str::from_utf8(name).is_ok())
        );
    } else {
        assert!(unreadable.is_some());
    }
}

fn read_as_client(bytes: &[u8]) -> Delivery {
    let Ok((rest, AMQPFrame::Method(1, AMQPClass::Basic(AMQPMethod::Deliver(method))))) = parse_frame(bytes) else {
        panic!("the client refuses the method");
    };
    let Ok(([], AMQPFrame::Header(1, header))) = parse_frame(rest) else {
        panic!("the client refuses the content header");
    };
    assert!(rest.len() <= FRAME_MIN_SIZE as usize);
    assert_eq!((method.delivery_tag, method.redelivered), (TAG, true));
    let mut delivery = Delivery::mock(TAG, method.exchange, method.routing_key, true, Vec::new());
    delivery.properties = header.properties;
    delivery
}

fn filtered(input: &[u8], chunk_size: usize) -> (Vec<u8>, Arc<Observed>) {
    let observed = Arc::default();
    let (mut filter, mut output) = (Filter::new(Arc::clone(&observed)), VecDeque::new());
    for chunk in input.chunks(chunk_size) {
        filter.pass(chunk, &mut output);
    }
    (output.into(), observed)
}

fn frame(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let payload = parts.concat();
    let size = (payload.len() as u32).to_be_bytes();
    [&[kind, 0, 1], &size[..], &payload, &[FRAME_END]].concat()
}

/// Returns the last byte of each whole frame.
fn frame_ends(mut bytes: &[u8]) -> Vec<u8> {
    let next = || {
        let &[_, _, _, size @ ..] = bytes.first_chunk::<7>()?;
        bytes
            .split_off(..u32::from_be_bytes(size) as usize + 8)?
            .last()
            .copied()
    };
    std::iter::from_fn(next).collect()
}
