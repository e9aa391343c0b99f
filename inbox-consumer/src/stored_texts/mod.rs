//! English texts that are part of the stored format. **Never reword them.**
//!
//! For example, the id of a rate limit's row is a hash of a text such as `the route "mails.*"`. If that text changed,
//! old and new processes in a rolling deployment would use different rows, and each would allow the full rate.
//!
//! Likewise, a throttled message is stored with a text that says what it waits for, and is later looked up by that
//! exact text. After a change, old and new processes would not find each other's messages.
//!
//! The public items are only for the crates of this project.

mod error;
mod names;

pub(crate) use error::{IdMarker, LEGACY_WAIT_REASON, StoredError, WAITS_FOR_RESERVED_RUN};
pub use error::{WAITS, waits_for_a_limit};
pub use names::CONSUMER_SCOPE;
pub(crate) use names::{FOLLOW_UP_ORIGIN, RouteName, limit_reason, shared_scope};
