//! Converts panics in application code into errors.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use inbox_core::{Error, ErrorKind, Result};

/// The application code that can panic.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Callback {
    Handler,
    Id,
    OrderingKey,
    Shard,
}

impl Callback {
    /// Returns the name in the error text. The text is stored, and operators select dead letters by it.
    const fn name(self) -> &'static str {
        match self {
            Self::Handler => "the handler",
            Self::Id => "the id function",
            Self::OrderingKey => "the ordering key function",
            Self::Shard => "the shard function",
        }
    }
}

/// Runs an application callback, and converts a panic into an error that names the callback.
pub(crate) fn catch_panic<R>(callback: Callback, call: impl FnOnce() -> R) -> Result<R> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| named_error(callback, &*panic))
}

/// Converts a handler's panic into an error.
pub(crate) fn panic_error(panic: &(dyn Any + Send)) -> Error {
    named_error(Callback::Handler, panic)
}

fn named_error(callback: Callback, panic: &(dyn Any + Send)) -> Error {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    Error::new(
        ErrorKind::Handler,
        format!("{} panicked: {}", callback.name(), text.unwrap_or("no message")),
    )
}
