//! Converts panics in application code into errors.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use inbox_core::{Error, ErrorKind, Result};

/// Runs an application callback, such as an id, ordering key or shard function, and converts a panic into an error.
pub(crate) fn catch_panic<R>(call: impl FnOnce() -> R) -> Result<R> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| panic_error(&*panic))
}

pub(crate) fn panic_error(panic: &(dyn Any + Send)) -> Error {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    Error::new(
        ErrorKind::Handler,
        format!("the handler panicked: {}", text.unwrap_or("no message")),
    )
}
