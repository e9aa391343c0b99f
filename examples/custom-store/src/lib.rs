//! Three complete stores, each in one file. Wrap one in [`KeyValueInbox`](inbox_key_value::KeyValueInbox) to use it.
//!
//! | store | its transactions |
//! | --- | --- |
//! | [`Redb`] | run one after the other |
//! | [`Fjall`] | run at the same time, and a commit fails after a conflict |
//! | `SqlTable` | run in several processes, and wait for each other's locks |

#![allow(clippy::result_large_err, reason = "redb's errors are large")]

mod fjall;
#[cfg(feature = "postgres")]
mod postgres;
mod redb;

pub use self::fjall::Fjall;
#[cfg(feature = "postgres")]
pub use self::postgres::SqlTable;
pub use self::redb::{Redb, RedbTx};
