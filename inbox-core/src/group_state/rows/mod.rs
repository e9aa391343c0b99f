//! [`GroupState`]: the rows in a group's table of checkpoints that are no checkpoints. Their names and texts are part
//! of the stored format.
//!
//! | row | holds | if it is missing | if it is damaged | without the table |
//! | --- | --- | --- | --- | --- |
//! | `paused` | an operator's pause | the group works | the group is paused | nobody can pause |
//! | `timers-paused` | the same for timers | they fire | they are paused | nobody can pause |
//! | `limit/ID` | a rate limit and its hold | the limit is new | the same | a consumer with limits does not start |
//! | `home` | the shard of schedules and limits | a consumer chooses one | as without the table | it is the first shard, with a warning if there are several |
//! | `ids` | the setting of ordered ids | ids are unordered | no consumer of a broker starts | one with ordered ids does not start |
//! | `clock` | nothing; reading it tells the time | | | timers read the time from a lease |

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
