//! Parses what operators type or paste, so that the CLI and the web UI accept the same input.
//!
//! Input that exceeds [`MAX_TEXT`], [`MAX_ID`], [`MAX_PAYLOAD`] or [`MAX_DEPTH`] is rejected before it is parsed. All
//! errors have the kind [`InvalidInput`](crate::ErrorKind::InvalidInput), and their messages can be shown directly to
//! the operator.

mod encoding;
mod id;
mod payload;
mod subject;
mod text;
mod times;

pub use encoding::decode;
pub use id::{CLOUD_EVENT_HINT, HTTP_KEY_HINT, MAX_ID, ORDERED_ID_HINT, http_id, ids, ordered_form};
pub use payload::{MAX_DEPTH, MAX_PAYLOAD, check_payload, payload};
#[doc(hidden)]
pub use subject::matches_pattern;
pub(crate) use subject::matches_subject_filter;
pub use subject::{exact_subject, wildcard_hint};
pub(crate) use text::unescaped;
pub use text::{MAX_TEXT, is_invisible, printable, printable_lines, search_text, short};
pub use times::{duration, time};
