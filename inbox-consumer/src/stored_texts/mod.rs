//! English texts that are part of the stored format. **Never reword them.**
//!
//! For example, the id of a rate limit's row is a hash of a text such as `the route "mails.*"`. If that text changed,
//! old and new processes in a rolling deployment would use different rows, and each would allow the full rate.
//!
//! Likewise, a route's name is hashed into the names of its lanes.
//!
//! The public items are only for the crates of this project.

mod names;

pub use names::CONSUMER_SCOPE;
pub(crate) use names::{FOLLOW_UP_ORIGIN, RouteName, shared_scope};
