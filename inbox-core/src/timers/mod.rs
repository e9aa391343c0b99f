//! Timers: delayed messages that can be rescheduled or cancelled by name.
//!
//! Until it is due, a timer is a single pending row, its [slot](slot), in a separate internal consumer group. Setting
//! the timer again therefore just replaces that row, the timer does not block its ordering key, and applications
//! without timer support never see it. When the timer is due, a consumer enqueues its message, and the slot points to
//! that message until it has been processed. Cancelling a fired timer follows the pointer and deletes the message.

// Declared first, so that rustdoc lists the `Inbox` methods for applications before those for operators.
mod set_and_cancel;

pub(crate) mod change;
pub(crate) mod handler_cancels;
mod operators;
pub(crate) mod slot;
mod timer;

pub use self::operators::{ScheduleRuns, TimerInfo, TimerPage};
pub use self::timer::{Cancellation, Timer, check_timer_name};
