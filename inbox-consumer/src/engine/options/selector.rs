//! [`Selector`]: a function of a message, as an option.

use std::fmt;
use std::sync::Arc;

use inbox_core::Message;

/// An application-supplied function that derives a value, such as an ordering key, from a message.
#[derive(Clone)]
pub(crate) struct Selector<T>(pub(crate) Arc<dyn Fn(&Message) -> T + Send + Sync>);

impl<T> fmt::Debug for Selector<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}
