//! Checkpoints: a group's progress through a broker's log, stored as rows through [`Checkpoints`](crate::Checkpoints).
//!
//! The consumer decides what goes into a [`Checkpoint`], whose documentation introduces the terms used here. This
//! module reads and writes checkpoints with [`CheckpointTable`], and exposes them to operators. Row names and the
//! fields of these types are part of the stored format.

mod checkpoint;
mod evidence;
pub(crate) mod health;
mod invariants;
pub(crate) mod json;
mod notes;
mod numbers;
pub(crate) mod operators;
mod parts;
mod ranges;
pub(crate) mod shards;
mod stalls;
mod table;

pub use self::checkpoint::{Anchor, Checkpoint, FormerFilter, Rereadable, Sharding, Unsurveyed};
pub use self::evidence::{DatabaseName, Evidence, Unexplained};
pub use self::notes::{Canary, GroupNotes};
pub use self::numbers::Numbers;
pub use self::parts::CheckpointParts;
pub use self::ranges::Ranges;
pub(crate) use self::stalls::StallReason;
pub use self::stalls::heartbeat;
pub use self::table::CheckpointTable;
