//! Keeps each message until its ack, and finds the offsets that are safe to commit. It does no I/O.
//!
//! Begin with [`partition`]. An [`assignment`] has all partitions of this member of the group.

pub(crate) mod assignment;
pub(crate) mod commit;
mod crashes;
pub(crate) mod database_tag;
pub(crate) mod partition;
