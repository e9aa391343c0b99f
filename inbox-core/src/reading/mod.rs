//! The one reading of a message that ids, routes, keys, searches and the page share. Only for the crates of this
//! project.
//!
//! A reading never changes what is stored or fingerprinted: that is always what the broker has delivered.

mod cloud_event;
pub(crate) mod encoding;
mod outline;
mod payload;

pub use cloud_event::{CloudEvent, Envelope, NoEnvelope};
pub use encoding::UTF_8_MARK;
pub use outline::{outline_of_headers, outline_of_json};
pub use payload::{json_problem, other_format, unmarked};
