//! Example stores, each in one file.
//!
//! `SqlInbox` is a minimal `InboxStore` on plain SQL. The other three implement `KeyValue`; wrap one in
//! [`KeyValueInbox`](inbox_key_value::KeyValueInbox) to use it.
//!
//! | store | its transactions |
//! | --- | --- |
//! | [`Redb`] | run one after the other |
//! | [`Fjall`] | run at the same time, and a commit fails after a conflict |
//! | `SqlTable` | run in several processes, and wait for each other's locks |

#![allow(clippy::result_large_err, reason = "redb's errors are large")]

mod fjall;
#[cfg(feature = "postgres")]
mod plain_sql;
#[cfg(feature = "postgres")]
mod postgres;
mod redb;

pub use self::fjall::Fjall;
#[cfg(feature = "postgres")]
pub use self::plain_sql::SqlInbox;
#[cfg(feature = "postgres")]
pub use self::postgres::SqlTable;
pub use self::redb::{Redb, RedbTx};
