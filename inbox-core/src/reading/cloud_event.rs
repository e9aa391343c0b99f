//! Reads a CloudEvent. In *binary mode*, its attributes are headers, and its data is the payload. In *structured mode*,
//! the payload is an envelope in JSON that contains both.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde_json::value::RawValue;

use super::payload::{json_problem, unmarked};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{Headers, Message};

/// What precedes an attribute in the name of its header: for Kafka, for NATS, and twice for AMQP.
const PREFIXES: [&str; 4] = ["ce_", "ce-", "cloudEvents_", "cloudEvents:"];

/// The headers with the format of the payload. The second is RabbitMQ's property.
const CONTENT_TYPES: [&str; 2] = ["Content-Type", "Amqp-Content-Type"];

/// The attribute that tells an envelope from other JSON, whose `id` and `type` mean something else.
const VERSION: &str = "specversion";

impl Message {
    /// Returns an attribute of a CloudEvent, such as `source`, `subject` or an extension, from the headers of any
    /// broker or from the envelope of an event in structured mode. Write its name in lower case.
    ///
    /// Returns `None` if the message is no CloudEvent with a type, or lacks the attribute.
    pub fn cloud_event_attribute(&self, name: &str) -> Option<String> {
        CloudEvent::of(self).ok()??.attribute(name)
    }
}

/// A message that is a CloudEvent with a type, in either mode.
#[derive(Debug)]
pub struct CloudEvent<'m> {
    message: &'m Message,
    /// `None` in binary mode.
    envelope: Option<Envelope>,
}

impl<'m> CloudEvent<'m> {
    /// Returns `None` for another message.
    ///
    /// # Errors
    ///
    /// Fails if the message seems to be an event, but its type cannot be read.
    pub fn of(message: &'m Message) -> Result<Option<Self>> {
        let found = |envelope| Ok(Some(Self { message, envelope }));
        let has_type = values(&message.headers, "type").next().is_some();
        // An event in structured mode may repeat its attributes as headers.
        let is_declared = declares_envelope(&message.headers);
        if has_type && !is_declared {
            return found(None);
        }
        let problem = match Envelope::parse(&message.payload) {
            Ok(envelope) if envelope.text("type").is_some() => return found(Some(envelope)),
            _ if has_type => return found(None),
            Ok(_) => "its payload has no text field `type`; correct the producer".into(),
            Err(error) if is_declared || error.resembles_event => error.problem,
            Err(_) if values(&message.headers, VERSION).next().is_some() => {
                "it has no header such as ce_type; correct the producer".into()
            }
            Err(_) => return Ok(None),
        };
        Err(invalid(format!("cannot read the type of this CloudEvent: {problem}")))
    }

    /// Returns whether the message is in structured mode. For most other messages, this parses nothing.
    pub fn is_structured(message: &'m Message) -> bool {
        mentions(&message.payload, VERSION)
            && Self::of(message).is_ok_and(|event| event.is_some_and(|event| event.envelope.is_some()))
    }

    /// Returns the event if it has this attribute. For most other messages, this parses nothing.
    pub(crate) fn with_attribute(message: &'m Message, name: &str) -> Option<Self> {
        let is_header = values(&message.headers, name).next().is_some();
        let may_have_it = is_header || [VERSION, name].iter().all(|word| mentions(&message.payload, word));
        if !may_have_it {
            return None;
        }
        Self::of(message).ok()?.filter(|event| event.attribute(name).is_some())
    }

    /// Returns the text of an attribute.
    pub fn attribute(&self, name: &str) -> Option<String> {
        match &self.envelope {
            Some(envelope) => envelope.attribute(name),
            None => values(&self.message.headers, name).find_map(|value| String::from_utf8(value.into()).ok()),
        }
    }

    /// Returns whether the envelope or any header gives the event this type.
    pub fn has_type(&self, wanted: &str) -> bool {
        let envelope_type = self.envelope.as_ref().and_then(|envelope| envelope.text("type"));
        envelope_type.as_deref() == Some(wanted)
            || values(&self.message.headers, "type").any(|value| value == wanted.as_bytes())
    }

    /// Returns the message as its producer would have sent it in binary mode.
    ///
    /// # Errors
    ///
    /// Fails if the envelope's data is malformed.
    pub fn in_binary_mode(&self) -> Result<Cow<'m, Message>> {
        let Some(envelope) = &self.envelope else {
            return Ok(Cow::Borrowed(self.message));
        };
        let mut message = self.message.clone();
        message.payload = envelope.data()?;
        for name in CONTENT_TYPES {
            message.headers.remove(name);
        }
        for name in envelope.names() {
            match envelope.attribute(name) {
                Some(format) if name == "datacontenttype" => message.headers.push(CONTENT_TYPES[0], format),
                Some(value) if values(&self.message.headers, name).next().is_none() => {
                    message.headers.push(format!("ce-{name}"), value);
                }
                _ => {}
            }
        }
        Ok(Cow::Owned(message))
    }
}

/// The payload of an event in structured mode. Its fields are not parsed, so that long numbers stay exact.
#[derive(Debug)]
pub struct Envelope(BTreeMap<String, Box<RawValue>>);

/// Why a payload is no [`Envelope`].
#[derive(Debug)]
pub struct NoEnvelope {
    /// What the payload is instead.
    pub problem: String,
    /// Whether its producer seems to have meant it as an event.
    pub resembles_event: bool,
}

impl Envelope {
    /// Reads a JSON object with the text field `specversion`.
    ///
    /// # Errors
    ///
    /// Fails for any other payload.
    pub fn parse(payload: &[u8]) -> Result<Self, NoEnvelope> {
        let no_version = || format!("its payload has no text field `{VERSION}`");
        let payload = unmarked(payload);
        let error = match serde_json::from_slice(&payload).map(Self) {
            Ok(envelope) if envelope.text(VERSION).is_some() => return Ok(envelope),
            Ok(other) => {
                return Err(NoEnvelope {
                    problem: no_version(),
                    resembles_event: other.0.contains_key(VERSION),
                });
            }
            Err(error) => error,
        };
        // The zeros are those of UTF-16 and UTF-32.
        let resembles_event = String::from_utf8_lossy(&payload).replace('\0', "").contains(VERSION);
        let problem = match serde_json::from_slice::<&RawValue>(&payload) {
            Ok(json) if resembles_event && json.get().starts_with('[') => {
                "its payload is a batch of events; let the producer send a message for each".into()
            }
            Ok(_) if !resembles_event => no_version(),
            Ok(_) => json_problem(&payload, &error, None),
            Err(error) => format!("its payload is not JSON: {}", json_problem(&payload, &error, None)),
        };
        Err(NoEnvelope {
            problem,
            resembles_event,
        })
    }

    /// Returns a field if it is a JSON string.
    pub fn text(&self, name: &str) -> Option<String> {
        serde_json::from_str(self.0.get(name)?.get()).ok()
    }

    /// Leaves out a field such as `Source` beside `source`. As a header, it would pass for that attribute.
    fn names(&self) -> impl Iterator<Item = &String> {
        self.0.keys().filter(|name| {
            let has_capitals = name.bytes().any(|byte| byte.is_ascii_uppercase());
            !has_capitals || self.json(&name.to_ascii_lowercase()).is_none()
        })
    }

    /// Returns a field's JSON, unless it is null.
    fn json(&self, name: &str) -> Option<&str> {
        Some(self.0.get(name)?.get()).filter(|json| *json != "null")
    }

    /// Extensions can also be numbers and Booleans, which a header would have as text.
    fn attribute(&self, name: &str) -> Option<String> {
        let json = self.json(name).filter(|_| !matches!(name, "data" | "data_base64"))?;
        Some(self.text(name).unwrap_or_else(|| json.into()))
    }

    fn data(&self) -> Result<Vec<u8>> {
        const BASE64: GeneralPurpose = GeneralPurpose::new(
            &STANDARD,
            GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
        );
        let decode = |name| {
            let bytes = self.text(name).and_then(|text| BASE64.decode(text).ok());
            bytes.ok_or_else(|| {
                invalid(format!(
                    "the field `{name}` of this CloudEvent is not Base64; correct the producer"
                ))
            })
        };
        let is_json = self.text("datacontenttype").is_none_or(|format| {
            let format = format.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
            format.ends_with("/json") || format.ends_with("+json")
        });
        // Version 0.3 has this attribute in place of `data_base64`.
        let is_encoded = (self.text("datacontentencoding")).is_some_and(|name| name.eq_ignore_ascii_case("base64"));
        match (self.json("data"), self.json("data_base64")) {
            (Some(_), Some(_)) => Err(invalid(
                "this CloudEvent has both `data` and `data_base64`; let the producer set only one".into(),
            )),
            (None, Some(_)) => decode("data_base64"),
            (Some(_), None) if is_encoded => decode("data"),
            (Some(json), None) if !is_json && json.starts_with('"') => {
                self.text("data").map(Vec::from).ok_or_else(|| {
                    invalid(
                        "the field `data` of this CloudEvent has half a surrogate pair; correct the producer".into(),
                    )
                })
            }
            (None, None) if !is_json => Ok(Vec::new()),
            _ => Ok(self.0.get("data").map_or("", |json| json.get()).into()),
        }
    }
}

/// Returns the values of an attribute's headers. Their case does not matter, because bridges from HTTP write `Ce-Type`.
fn values<'h>(headers: &'h Headers, attribute: &'h str) -> impl Iterator<Item = &'h [u8]> {
    headers.iter().filter_map(move |(name, value)| {
        let (prefix, suffix) = name.split_at_checked(name.len().checked_sub(attribute.len())?)?;
        let is_known = PREFIXES.iter().any(|known| known.eq_ignore_ascii_case(prefix));
        (is_known && suffix.eq_ignore_ascii_case(attribute)).then_some(value)
    })
}

fn mentions(payload: &[u8], word: &str) -> bool {
    std::str::from_utf8(&unmarked(payload)).is_ok_and(|text| text.contains(word))
}

fn declares_envelope(headers: &Headers) -> bool {
    const FORMAT: &[u8] = b"application/cloudevents";
    headers.iter().any(|(name, value)| {
        CONTENT_TYPES.iter().any(|known| known.eq_ignore_ascii_case(name))
            && (value.get(..FORMAT.len())).is_some_and(|start| start.eq_ignore_ascii_case(FORMAT))
    })
}

fn invalid(text: String) -> Error {
    Error::new(ErrorKind::InvalidInput, text)
}
