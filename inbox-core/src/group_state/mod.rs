//! State that all processes of a group share, apart from checkpoints: pauses, rate limits, the ordered id setting, and
//! which shard stores schedules and rate limits.
//!
//! [`rows`] reads and writes this state. The other modules contain the operator methods that change it.

mod holds;
mod pauses;
pub(crate) mod rows;

pub use self::holds::Hold;
