//! Timers: delayed messages that can be rescheduled or cancelled by name.
//!
//! A timer is stored as one row in the table of pending messages. We call that row the timer's [slot](slot).
//!
//! 1. Setting a timer writes its row, replacing any previous row with the same name.
//! 2. When the timer is due, a consumer enqueues the timer's message. The row then holds only that message's id, until
//!    the message has been processed.
//! 3. Cancelling a timer deletes its row. If the timer has fired, the enqueued message is deleted too.
//!
//! The rows belong to a separate internal consumer group. A waiting timer therefore does not block other messages with
//! its ordering key, and applications without timer support never see it.

// Declared first, so that rustdoc lists the `Inbox` methods for applications before those for operators.
mod set_and_cancel;

pub(crate) mod change;
mod operators;
pub(crate) mod slot;
mod timer;

pub use self::operators::{ScheduleRuns, TimerInfo, TimerPage};
pub use self::timer::{Cancellation, Timer, check_timer_name};
