//! Commits and rolls back, and finds out what is stored if a transaction has ended before that.
//!
//! Both first release the savepoint that was set at the beginning. If the handler or the server has ended the
//! transaction, this fails, and the server skips the following statements.

use std::pin::pin;
use std::time::Duration;

use inbox_core::{EarlyEnd, Error, ErrorKind, Result};
use sqlx::{Connection, MySqlConnection, raw_sql};
use tokio::time::timeout;

use crate::error::{self, DOES_NOT_EXIST, IN_TRANSACTION, may_have_rolled_back, number};
use crate::script::{self, Replies, parse};
use crate::server::Replication;
use crate::session::Kill;
use crate::sql::{Statements, literal};
use crate::tx::{MySqlTx, State};

/// How long a rollback waits for a running statement before it stops it.
const GRACE: Duration = Duration::from_millis(200);

/// How long the server may take to restore the settings of a connection. After that, the connection is closed.
const RESTORE_TIME: Duration = Duration::from_secs(10);

/// How long a look-up through another connection may take. The inbox waits five seconds for a rollback.
const LOOKUP_TIME: Duration = Duration::from_secs(4);

/// If somebody kills a commit that waits for a replica, MariaDB reports success. Only a counter shows it.
const COMMIT_WITH_REPLICA: &str = "\
SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_master_no_tx'; COMMIT; \
SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_master_no_tx'; SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_master_status'";

pub(crate) async fn commit(mut tx: MySqlTx, sql: &Statements) -> Result<()> {
    // Never kill a commit: it would stop waiting for the replicas.
    tx.state = State::Open;
    let mut replies = Replies::default();
    let (commit, awaited) = match tx.session.features.replication {
        // The caller need not wait for the statement after COMMIT.
        Replication::None | Replication::Async => ("COMMIT", 2),
        Replication::SemiSync => (COMMIT_WITH_REPLICA, usize::MAX),
        Replication::Galera => ("COMMIT", usize::MAX),
    };
    let commit = format!("RELEASE SAVEPOINT inbox; {commit}; {}", tx.session.restore());
    let error = match replies.collect_until(&mut tx.conn, commit, awaited).await {
        Ok(()) => {
            tokio::spawn(return_connection(tx));
            return require_replica(&replies);
        }
        Err(error) if replies.changed.is_empty() && may_have_rolled_back(number(&error)) => error,
        Err(error) => return Err(error::of_commit(error)),
    };
    let is_conflict = number(&error) != DOES_NOT_EXIST;
    let rest = if is_conflict { Rest::MayBeLost } else { Rest::Keep };
    match examine(&mut tx, sql, rest).await {
        Ok(EarlyEnd::RolledBack) if is_conflict => Err(error::of_commit(error)),
        Ok(end) => Err(error::ended_early(end).with_source(error)),
        Err(error) => Err(error::outcome_unknown(error)),
    }
}

/// Returns the connection of a committed transaction to the pool, if the server confirms that it has its settings back.
async fn return_connection(mut tx: MySqlTx) {
    if let Ok(Ok(())) = timeout(RESTORE_TIME, tx.conn.flush()).await {
        tx.set_ended().await;
    }
}

/// Fails if the replies to [`COMMIT_WITH_REPLICA`] show that a commit has ended its wait, although commits should wait.
fn require_replica(replies: &Replies) -> Result<()> {
    let values: Vec<&str> = replies.rows.iter().map(|row| parse(row, 1)).collect::<Result<_>>()?;
    match values[..] {
        [before, after, "ON"] if before != after => Err(Error::new(
            ErrorKind::OutcomeUnknown,
            "a commit has stopped waiting for a replica, so a failover could lose this one; process the message again, \
             and do not undo anything: when a replica has it, it is a duplicate",
        )),
        _ => Ok(()),
    }
}

pub(crate) async fn rollback(mut tx: MySqlTx, sql: &Statements) -> Result<()> {
    let was_lent = tx.state == State::Lent;
    let mut last_errors = stop_statement(&mut tx).await.map_err(error::of_rollback)?;
    tx.state = State::Open;
    let mut replies = Replies::default();
    let show = if was_lent { "SHOW ERRORS; " } else { "" };
    let rollback = format!("{show}RELEASE SAVEPOINT inbox; ROLLBACK; {}", tx.session.restore());
    let error = match replies.collect(&mut tx.conn, rollback).await {
        Ok(()) => {
            tx.set_ended().await;
            return Ok(());
        }
        Err(error) if may_have_rolled_back(number(&error)) => error,
        Err(error) => return Err(error::of_rollback(error)),
    };
    if !was_lent {
        // Only a handler can have committed.
        return Ok(());
    }
    for row in &replies.rows {
        last_errors.push(parse(row, 1)?);
    }
    let is_conflict = number(&error) != DOES_NOT_EXIST || last_errors.iter().copied().any(may_have_rolled_back);
    let rest = match tx.written.values().map(Vec::len).sum() {
        _ if is_conflict => Rest::MayBeLost,
        0_usize | 1 => Rest::Undo,
        _ => Rest::Keep,
    };
    match examine(&mut tx, sql, rest).await.map_err(error::of_rollback)? {
        // The handler's error does not show the conflict, because a missing procedure has the same number.
        EarlyEnd::RolledBack if last_errors.contains(&DOES_NOT_EXIST) => Err(Error::new(
            ErrorKind::Conflict,
            "the server has rolled back the transaction with its savepoints, because of a conflict; run it again",
        )),
        EarlyEnd::RolledBack => Ok(()),
        end => Err(error::ended_early(end).with_source(error)),
    }
}

/// What happens to the changes that follow a handler's own commit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rest {
    /// They may belong to handlers that have succeeded, and whose records are committed.
    Keep,
    /// They belong to the handler that has failed.
    Undo,
    /// The server may have undone some of them.
    MayBeLost,
}

/// Finds out what is stored of a transaction that has ended too early, and ends the one that has followed it.
async fn examine(tx: &mut MySqlTx, sql: &Statements, mut rest: Rest) -> sqlx::Result<EarlyEnd> {
    if !drain(&mut tx.conn).await?.is_empty() {
        rest = Rest::MayBeLost;
    }
    // This fails if later statements have begun another transaction. MySQL has no variable that tells.
    let has_continued = match raw_sql("SET TRANSACTION READ ONLY").execute(&mut *tx.conn).await {
        Ok(_) => false,
        Err(error) if number(&error) == IN_TRANSACTION => true,
        Err(error) if may_have_rolled_back(number(&error)) => {
            rest = Rest::MayBeLost;
            true
        }
        Err(error) => return Err(error),
    };
    if has_continued && rest == Rest::Keep && matches!(is_visible_to_others(tx, sql).await, Ok(true)) {
        let committed = raw_sql("COMMIT").execute(&mut *tx.conn).await;
        return Ok(committed.map_or(EarlyEnd::PartlyCommitted, |_| EarlyEnd::Committed));
    }
    // That a record exists proves nothing: after a rollback, another consumer may have processed the message.
    let mut statements = vec!["ROLLBACK".to_owned(), "UNLOCK TABLES".to_owned()];
    statements.extend(tx.written.iter().map(|(group, ids)| sql.records.find_own(group, ids)));
    let own_records = script::run(&mut tx.conn, statements).await?.rows;
    Ok(if own_records.is_empty() {
        EarlyEnd::RolledBack
    } else if has_continued || rest == Rest::MayBeLost {
        EarlyEnd::PartlyCommitted
    } else {
        EarlyEnd::Committed
    })
}

/// Returns whether another connection finds records of `tx` in time. Its own would also find uncommitted ones.
async fn is_visible_to_others(tx: &mut MySqlTx, sql: &Statements) -> Result<bool> {
    let stamp: String = parse(&tx.script(vec!["SELECT @inbox_stamp".into()]).await?.rows[0], 0)?;
    let mut statements = vec![format!("SET @inbox_stamp = _ascii {}", literal(stamp))];
    statements.extend(tx.written.iter().map(|(group, ids)| sql.records.find_own(group, ids)));
    let sessions = &tx.session.shared;
    let find = async {
        let mut other = MySqlTx::open_urgently(sessions).await?;
        Ok(!other.script(statements).await?.rows.is_empty())
    };
    timeout(LOOKUP_TIME, Box::pin(find)).await.unwrap_or(Ok(false))
}

/// Like [`drain`], but stops a statement that a cancelled handler has left running.
async fn stop_statement(tx: &mut MySqlTx) -> sqlx::Result<Vec<u16>> {
    let errors = {
        let mut drained = pin!(drain(&mut tx.conn));
        if let Ok(errors) = timeout(GRACE, &mut drained).await {
            return errors;
        }
        loop {
            // If this fails, the statement may still end by itself.
            let _ = tx.session.kill(Kill::Query).await;
            if let Ok(errors) = timeout(GRACE, &mut drained).await {
                break errors;
            }
        }
    };
    // The handler was cancelled at an unknown point of the protocol.
    tx.conn.close_on_drop();
    errors
}

/// Waits for the replies that nobody has read, and returns the numbers of the errors among them.
async fn drain(conn: &mut MySqlConnection) -> sqlx::Result<Vec<u16>> {
    let mut errors = Vec::new();
    loop {
        match conn.flush().await {
            Ok(()) => return Ok(errors),
            Err(error @ sqlx::Error::Database(_)) => errors.push(number(&error)),
            Err(error) => return Err(error),
        }
    }
}
