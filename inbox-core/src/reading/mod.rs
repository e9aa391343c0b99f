//! Message parsing that id extraction, routing, ordering keys, search and the web UI share, so that they all interpret
//! a message in the same way. Internal to this project's crates.
//!
//! Parsing never modifies a message. We always store and hash the bytes that the broker delivered.

mod cloud_event;
pub(crate) mod encoding;
pub(crate) mod invalid_value;
mod json;
mod outline;
mod payload;

pub use cloud_event::{CloudEvent, Envelope, NoEnvelope, declares_envelope, decode_attribute};
pub use encoding::UTF_8_MARK;
pub use json::decode_json;
pub use outline::{outline_of_headers, outline_of_json};
pub use payload::{json_problem, other_format, unmarked};
