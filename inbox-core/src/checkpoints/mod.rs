//! Checkpoints: how far a group has got in a broker's log, kept in the rows of [`Checkpoints`](crate::Checkpoints).
//!
//! Consumers decide what a [`Checkpoint`] says. This module reads and writes it with [`CheckpointTable`], and shows it
//! to operators. The names of the rows and the fields of these types are part of the stored format.

mod checkpoint;
mod evidence;
pub(crate) mod health;
mod invariants;
mod json;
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
