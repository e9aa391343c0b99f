//! English texts that are part of the stored format. **Never reword them.**
//!
//! A rate limit's row is named by a hash of its scope, and waiting messages are found by their exact wait reason. After a
//! rewording, each version in a deployment would have its own limit, and would not find the other version's messages.
//!
//! The public items are only for the crates of this project.

mod error;
mod names;

pub(crate) use error::{IdMarker, LEGACY_WAIT_REASON, StoredError, WAITS_FOR_RESERVED_RUN};
pub use error::{WAITS, waits_for_a_limit};
pub use names::CONSUMER_SCOPE;
pub(crate) use names::{FOLLOW_UP_ORIGIN, RouteName, limit_reason, shared_scope};
