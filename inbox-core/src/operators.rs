//! For authors of tools for operators: filters, selections and statistics. The command and the web page are built on them.
//!
//! Start with [`PendingFilter`], [`Selection`] and [`Inbox::apply`](crate::Inbox::apply).

pub use crate::checkpoint::{Anchor, Checkpoint, FormerFilter, Ranges, Sharding, Unsurveyed};
pub use crate::inbox::operators::{
    BlockedKey, ErrorCount, ErrorGroups, GroupStats, Hold, PendingFilter, RetryOutcome, Scan, ScheduleRuns, Selection,
    Snapshot, TimerInfo, TimerPage,
};
pub use crate::store::pending::operators::Revision;
pub use crate::timer::slot::TimerRequest;
