//! Commits and rolls back, and finds out what is stored if a transaction has ended before that.
//!
//! Both first release the savepoint that was set at the beginning. If the handler or the server has ended the
//! transaction, this fails, and the server skips the following statements.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{EarlyEnd, Error, ErrorKind, Result};
use sqlx::{Connection, MySqlConnection};
use tokio::time::timeout;

use super::begin::Sessions;
use super::markers::ROLLBACKS;
use super::session::Kill;
use super::sql::HAS_COMMITTED_NOTHING;
use super::{MySqlTx, State, unfinished};
use crate::connection::script::{self, Replies, parse};
use crate::connection::server::{Replication, VALUE};
use crate::error::{self, DOES_NOT_EXIST, REJECTED_IN_XA, is_conflict, may_have_rolled_back, number};

/// How long a rollback waits for a running statement before it stops it.
const KILL_AFTER: Duration = Duration::from_millis(200);

/// How long the server may take to restore the settings of a connection. After that, the connection is closed.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a look-up through another connection may take. The inbox waits five seconds for a rollback.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait for the deletion of witnesses that list no unfinished message. They do no harm if they stay.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The column in the reply to `SHOW ERRORS`.
const ERROR_CODE: usize = 1;

/// If somebody kills a commit that waits for a replica, MariaDB reports success. Only a counter shows it.
const COMMIT_WITH_REPLICA: &str = "\
SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_master_no_tx'; COMMIT; \
SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_master_no_tx'; SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_master_status'";

pub(super) async fn commit(mut tx: MySqlTx) -> Result<()> {
    let was_used = tx.state == State::UsedByHandler;
    // Never kill a commit: it would stop waiting for the replicas.
    tx.state = State::Open;
    let mut replies = Replies::default();
    let mut statements = vec!["RELEASE SAVEPOINT inbox".to_owned()];
    if let Some(markers) = tx.markers.as_ref().filter(|markers| !markers.witnesses().is_empty()) {
        statements.extend(markers.erase(tx.session.shared.database()?));
    }
    let replication = tx.session.features.replication;
    statements.extend(match replication {
        Replication::SemiSync => vec![COMMIT_WITH_REPLICA.to_owned()],
        _ => tx.session.commit(),
    });
    let awaited = match replication {
        // The caller need not wait for the statements after COMMIT.
        Replication::None | Replication::Async => statements.len(),
        Replication::SemiSync | Replication::Galera => usize::MAX,
    };
    // In the same request as the commit.
    let last = statements.len() - 1;
    statements[last] = format!("{}; {}", statements[last], tx.session.restore());
    let committed = async {
        for request in script::requests(statements) {
            replies.collect_until(&mut tx.conn, request, awaited).await?;
        }
        Ok(())
    };
    let error = match committed.await {
        Ok(()) => {
            tokio::spawn(return_connection(tx));
            return require_replica(&replies);
        }
        Err(error) if replies.changed.is_empty() && may_have_rolled_back(number(&error)) => error,
        Err(error) => return Err(error::of_commit(error)),
    };
    let has_conflicted = number(&error) != DOES_NOT_EXIST;
    let end = match classify_early_end(&mut tx, was_used && !has_conflicted).await {
        Ok(EarlyEnd::RolledBack) if has_conflicted => return Err(error::of_commit(error)),
        Ok(end) => end,
        Err(error) => return Err(error::outcome_unknown(error)),
    };
    if end == EarlyEnd::Committed {
        // All handlers have succeeded. If this fails, operators are asked to check effects that are complete.
        let _ = timeout(LOOKUP_TIMEOUT, erase_markers(&mut tx)).await;
    } else if end == EarlyEnd::PartlyCommitted {
        let _ = timeout(CLEANUP_TIMEOUT, prune_witnesses(&mut tx)).await;
    }
    Err(error::ended_early(end).with_source(error))
}

async fn erase_markers(tx: &mut MySqlTx) -> Result<()> {
    let Some(markers) = &tx.markers else { return Ok(()) };
    let mut statements = markers.erase(tx.session.shared.database()?);
    statements.push("COMMIT".into());
    tx.script(statements).await.map(drop)
}

/// Keeps only the witnesses of unfinished messages. The process may die before it has parked these.
async fn prune_witnesses(tx: &mut MySqlTx) -> Result<()> {
    let Some(markers) = &tx.markers else { return Ok(()) };
    let sql = &tx.session.shared.database()?.witnesses;
    unfinished::prune(&mut tx.conn, sql, markers.witnesses()).await?;
    tx.script(vec!["COMMIT".into()]).await.map(drop)
}

/// Returns the connection of a committed transaction to the pool, if the server confirms that it has its settings back.
async fn return_connection(mut tx: MySqlTx) {
    if let Ok(Ok(())) = timeout(RESTORE_TIMEOUT, tx.conn.flush()).await {
        tx.set_ended().await;
    }
}

/// Fails if the replies to [`COMMIT_WITH_REPLICA`] show that a commit has ended its wait, although commits should wait.
fn require_replica(replies: &Replies) -> Result<()> {
    let values: Vec<&str> = replies
        .rows
        .iter()
        .map(|row| parse(row, VALUE))
        .collect::<Result<_>>()?;
    match values[..] {
        [before, after, "ON"] if before != after => Err(Error::new(
            ErrorKind::OutcomeUnknown,
            "a commit has stopped waiting for a replica, so a failover could lose this one; process the message again, \
             and do not undo anything: when a replica has it, it is a duplicate",
        )),
        _ => Ok(()),
    }
}

pub(super) async fn rollback(mut tx: MySqlTx) -> Result<()> {
    let was_used = tx.state == State::UsedByHandler;
    let mut last_errors = stop_statement(&mut tx).await.map_err(error::of_rollback)?;
    tx.state = State::Open;
    let mut replies = Replies::default();
    let show = if was_used { "SHOW ERRORS; " } else { "" };
    let rollback = format!(
        "{show}RELEASE SAVEPOINT inbox; {}; {}",
        tx.session.rollback(),
        tx.session.restore()
    );
    let rolled_back = replies.collect(&mut tx.conn, rollback).await;
    for row in &replies.rows {
        last_errors.push(parse(row, ERROR_CODE)?);
    }
    let was_rejected = last_errors.contains(&REJECTED_IN_XA);
    let error = match rolled_back {
        Ok(()) if was_rejected => return Err(error::early_end_rejected()),
        Ok(()) => {
            tx.set_ended().await;
            return Ok(());
        }
        Err(error) if may_have_rolled_back(number(&error)) => error,
        Err(error) => return Err(error::of_rollback(error)),
    };
    if !was_used {
        // Only a handler can have committed.
        return Ok(());
    }
    let was_stopped = number(&error) != DOES_NOT_EXIST || last_errors.iter().copied().any(may_have_rolled_back);
    let end = classify_early_end(&mut tx, !was_stopped).await?;
    if end.stores_claims() {
        let _ = timeout(CLEANUP_TIMEOUT, prune_witnesses(&mut tx)).await;
    }
    // The handler's error may not show the conflict: its type can hide the driver's error, and after a deadlock, the
    // rollback to a savepoint fails like the call of a missing procedure.
    let has_conflicted = last_errors
        .iter()
        .any(|last| *last == DOES_NOT_EXIST || is_conflict(*last));
    match end {
        EarlyEnd::RolledBack if has_conflicted => Err(Error::new(
            ErrorKind::Conflict,
            "the server has rolled back the transaction, because of a conflict; run it again",
        )),
        EarlyEnd::RolledBack if !was_rejected => Ok(()),
        end => Err(error::ended_early(end).with_source(error)),
    }
}

/// Finds out what is stored of a transaction that has ended too early, and ends the one that has followed it.
///
/// A handler `may_have_continued` after that end, unless the server's rollback is the last thing that has happened.
async fn classify_early_end(tx: &mut MySqlTx, may_have_continued: bool) -> Result<EarlyEnd> {
    // Without traces, the server refuses a handler's commit.
    let Some(markers) = &tx.markers else {
        return Ok(EarlyEnd::RolledBack);
    };
    let sessions = Arc::clone(&tx.session.shared);
    let rollbacks = markers.rollbacks;
    let Some(proof) = markers.proof(sessions.database()?) else {
        return Ok(EarlyEnd::RolledBack);
    };
    drain(&mut tx.conn).await.map_err(error::of_statement)?;
    // What followed a handler's commit may belong to other handlers that have succeeded, and whose records are stored.
    let is_complete = matches!(has_undone_nothing(tx, rollbacks).await, Ok(true))
        && matches!(is_visible_to_others(&sessions, proof.clone()).await, Ok(true))
        && tx.script(vec!["COMMIT".into()]).await.is_ok();
    let find = vec!["ROLLBACK".into(), "UNLOCK TABLES".into(), proof];
    if tx.script(find).await?.rows.is_empty() && !is_complete {
        // A commit after the rollback has stored effects without their records.
        let is_undone = !may_have_continued || has_committed_nothing(tx).await;
        return Ok(if is_undone {
            EarlyEnd::RolledBack
        } else {
            EarlyEnd::PartlyRolledBack
        });
    }
    Ok(if is_complete {
        EarlyEnd::Committed
    } else {
        EarlyEnd::PartlyCommitted
    })
}

/// Returns `true` if it is certain that no handler has committed anything.
async fn has_committed_nothing(tx: &mut MySqlTx) -> bool {
    let replies = tx.script(vec![HAS_COMMITTED_NOTHING.into()]).await;
    replies.and_then(|replies| parse(&replies.rows[0], 0)).unwrap_or(false)
}

/// Returns `true` if it is certain that neither a handler nor the server has rolled anything back.
async fn has_undone_nothing(tx: &mut MySqlTx, before: Option<u64>) -> Result<bool> {
    let counter = tx.select(ROLLBACKS.into()).await?.pop();
    let rollbacks = counter.map(|row| parse(&row, VALUE)).transpose()?;
    Ok(rollbacks.is_some() && rollbacks == before)
}

/// Returns whether another connection finds a row in time. The transaction's own would also find an uncommitted one.
async fn is_visible_to_others(sessions: &Arc<Sessions>, query: String) -> Result<bool> {
    let find = async {
        let mut other = sessions.begin_urgently().await?;
        Ok(!other.select(query).await?.is_empty())
    };
    timeout(LOOKUP_TIMEOUT, Box::pin(find)).await.unwrap_or(Ok(false))
}

/// Like [`drain`], but stops a statement that a cancelled handler has left running.
async fn stop_statement(tx: &mut MySqlTx) -> sqlx::Result<Vec<u16>> {
    let errors = {
        let mut drained = pin!(drain(&mut tx.conn));
        if let Ok(errors) = timeout(KILL_AFTER, &mut drained).await {
            return errors;
        }
        loop {
            // If this fails, the statement may still end by itself.
            let _ = tx.session.kill(Kill::Query).await;
            if let Ok(errors) = timeout(KILL_AFTER, &mut drained).await {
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
