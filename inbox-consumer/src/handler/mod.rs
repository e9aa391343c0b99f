//! [`Handler`] and [`BatchHandler`], for handlers that run on all cores.

pub(crate) mod closures;
pub(crate) mod erased;
mod function;
pub(crate) mod plan;
pub(crate) mod routes;
pub(crate) mod step_results;
mod traits;

pub use self::function::{HandlerFn, handler_fn};
pub use self::traits::{BatchHandler, Handler};
