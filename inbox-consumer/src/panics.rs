//! Turns panics of the application's code into errors.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use inbox_core::{Error, ErrorKind, Result};

/// Runs a function that derives an ordering key or a shard.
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
