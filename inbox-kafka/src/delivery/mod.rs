//! Buffers each message until it is acked, and computes the offsets that are safe to commit. Does no I/O.
//!
//! Start reading at [`partition`]. An [`assignment`] holds all the partitions that this group member owns.

pub(crate) mod assignment;
pub(crate) mod commit;
mod crashes;
pub(crate) mod database_tag;
pub(crate) mod partition;
