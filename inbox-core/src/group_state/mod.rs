//! What all processes of a group share beside its checkpoints: pauses, rate limits, the kind of ids and the home shard.
//!
//! [`rows`] reads and writes that state. The other modules have the methods by which operators change it.

mod holds;
mod pauses;
pub(crate) mod rows;

pub use self::holds::Hold;
