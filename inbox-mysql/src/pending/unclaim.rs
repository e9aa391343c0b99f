//! Undoes the claims of an enqueue that has failed. The server undoes only the failed statement, and a caller that commits
//! anyway would store records without their messages.

use std::error::Error as _;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Error};
use sqlx::MySqlConnection;

use crate::error::number;
use crate::script;
use crate::sql::Records;

pub(super) const SAVEPOINT: &str = "SAVEPOINT inbox_enqueue";

/// `ER_LOCK_DEADLOCK`: the server has undone the whole transaction.
const DEADLOCK: u16 = 1213;

/// `ER_CANT_CHANGE_TX_CHARACTERISTICS`
const IN_TRANSACTION: u16 = 1568;

/// What an enqueue has claimed so far.
pub(super) enum Claimed {
    Nothing,
    /// The usual case, which does without the cost of a savepoint.
    One(Uuid),
    SinceSavepoint,
}

impl Claimed {
    /// Returns whether it is certain that none of the claims is left.
    pub(super) async fn undo(
        self,
        conn: &mut MySqlConnection,
        sql: &Records,
        group: &ConsumerGroup,
        cause: &Error,
    ) -> bool {
        let undo = match self {
            Self::Nothing => return true,
            // A further statement would hide the deadlock from the rollback.
            _ if cause.source().and_then(|cause| cause.downcast_ref()).map(number) == Some(DEADLOCK) => return true,
            Self::One(id) => sql.unclaim(group, id),
            Self::SinceSavepoint => format!("ROLLBACK TO {SAVEPOINT}"),
        };
        // Other errors can also end the transaction, and the record may then be somebody else's. MySQL has no variable that
        // tells, but refuses this statement in a transaction.
        match script::run(conn, vec!["SET TRANSACTION READ WRITE".into()]).await {
            Ok(_) => true,
            Err(error) => number(&error) == IN_TRANSACTION && script::run(conn, vec![undo]).await.is_ok(),
        }
    }
}
