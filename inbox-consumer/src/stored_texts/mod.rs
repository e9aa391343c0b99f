//! English texts that are part of the stored format. **Never reword them.**
//!
//! A rate limit's row id is a hash of its scope text, and throttled messages are looked up by their exact wait reason.
//! If either changed, old and new versions in a rolling deployment would each enforce a separate limit, and would not
//! find each other's messages.
//!
//! The public items are only for the crates of this project.

mod error;
mod names;

pub(crate) use error::{IdMarker, LEGACY_WAIT_REASON, StoredError, WAITS_FOR_RESERVED_RUN};
pub use error::{WAITS, waits_for_a_limit};
pub use names::CONSUMER_SCOPE;
pub(crate) use names::{FOLLOW_UP_ORIGIN, RouteName, limit_reason, shared_scope};
