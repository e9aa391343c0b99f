//! Declares a queue, and warns of settings with which it loses messages.

pub(crate) mod losses;
pub(crate) mod queue;
