//! [`GroupState`]: reads and writes the settings and state that all processes of a group share.
//!
//! The state is stored as named rows in the checkpoint table, the key-value table in which consumers also save their
//! broker positions. Row names and contents are part of the stored format.
//!
//! | Row | Contents | If the row is missing | If the row is corrupt | If the table is missing |
//! | --- | --- | --- | --- | --- |
//! | `paused` | an operator's pause of the group | the group runs | the group is paused | pausing fails |
//! | `timers-paused` | a pause of the timers, by an operator or for doubt about a gap | timers fire | timers are paused | pausing fails |
//! | `timers-wait` | a running repair of lost commits | timers fire | timers fire | nothing is repaired |
//! | `limit/ID` | a rate limit's state | the limit starts fresh | the limit starts fresh | a consumer with rate limits does not start |
//! | `home` | which shard stores schedules and rate limits | a consumer elects a shard | as if the table were missing | the first shard is used, with a warning if there are several |
//! | `ids` | whether message ids are plain hashes or ordered (sorted by a number) | ids are plain hashes | no consumer that reads from a broker starts | a consumer with ordered ids does not start |
//! | `id-source/ID` | where one subscription's message ids are read from | the next consumer stores its id source | no consumer of that subscription starts | the id source is not checked |
//! | `collisions` | until when version 0.1 may have dead-lettered reused ids | a consumer writes the row | as if the row were missing | each batch looks up such dead letters |
//!
//! Every read also returns the store's time. To get only the time, we read the name `clock`, which never has a row. If
//! the table is missing, timers compute the store's time from the expiry of a temporary lease.

#![allow(clippy::missing_errors_doc, reason = "`GroupState` names them once")]

mod collisions;
mod home;
mod id_source;
mod ids;
mod limit;
mod overview;
mod pause;
mod table;
mod timers;

pub use self::collisions::OldCollisions;
pub use self::home::{HomeRole, HomeRow, Term};
pub use self::id_source::IdSourceRow;
pub use self::ids::{IdOrder, IdOrderRow};
pub use self::limit::LimitRow;
pub(crate) use self::overview::Overview;
pub use self::pause::Pause;
pub use self::table::{GroupState, INTERVAL_AFTER_REFUSAL, Rows, StateRow, is_refusal};
pub use self::timers::TimerState;
