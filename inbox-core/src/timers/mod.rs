//! Timers: messages for later that have a name, by which they are moved or cancelled.
//!
//! Until it is due, a timer is one row in a group of its own: its [slot](slot). So setting it again replaces it, it
//! blocks no ordering key, and programs without timers never see it. When it is due, a consumer enqueues its message,
//! and the slot points to that message until it is processed. A cancel follows the pointer.

// Comes first, so that the page of `Inbox` shows the methods for applications before those for operators.
mod set_and_cancel;

pub(crate) mod change;
pub(crate) mod handler_cancels;
mod operators;
pub(crate) mod slot;
mod timer;

pub use self::operators::{ScheduleRuns, TimerInfo, TimerPage};
pub use self::timer::{Cancellation, Timer, check_timer_name};
