//! [`GroupState`]: the group-wide settings and state that are stored in the checkpoint table alongside the checkpoints.
//! Row names and contents are part of the stored format.
//!
//! | Row | Contents | If the row is missing | If the row is corrupt | If the table is missing |
//! | --- | --- | --- | --- | --- |
//! | `paused` | an operator's pause of the group | the group runs | the group is paused | pausing fails |
//! | `timers-paused` | an operator's pause of the timers | timers fire | timers are paused | pausing fails |
//! | `limit/ID` | a rate limit and its hold | the limit starts fresh | the limit starts fresh | a consumer with rate limits does not start |
//! | `home` | which shard stores schedules and rate limits | a consumer elects a shard | as if the table were missing | the first shard is used, with a warning if there are several |
//! | `ids` | the ordered id setting | ids are unordered | no consumer that reads from a broker starts | a consumer with ordered ids does not start |
//! | `clock` | never exists; reading it returns the store's time | | | timers get the time from a lease |

#![allow(clippy::missing_errors_doc, reason = "`GroupState` names them once")]

mod home;
mod ids;
mod limit;
mod overview;
mod pause;
mod table;

pub use self::home::{HomeRole, HomeRow, Term};
pub use self::ids::{IdOrder, IdOrderRow};
pub use self::limit::LimitRow;
pub(crate) use self::overview::Overview;
pub use self::pause::Pause;
pub use self::table::{GroupState, INTERVAL_AFTER_REFUSAL, Rows, is_refusal};
