//! Commit and rollback, including working out what was stored if the transaction had already ended.
//!
//! Both start by releasing the savepoint created when the transaction began. If a handler or the server has ended the
//! transaction early, the release fails and the server skips the rest of the request.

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

/// How long a rollback waits for a running statement before sending `KILL QUERY`.
const KILL_AFTER: Duration = Duration::from_millis(200);

/// The timeout for restoring a connection's session settings after a commit. If it expires, we close the connection.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for a lookup on a second connection, and for erasing markers after an early commit. The inbox allows
/// five seconds for the whole rollback.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for deleting witnesses (early-commit marker rows) that no longer list an unfinished message. Leftover
/// rows are harmless.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The index of the error code column in the result of `SHOW ERRORS`.
const ERROR_CODE: usize = 1;

/// Commits with semi-synchronous replication, and reads the counter of unacknowledged commits before and after. If a
/// commit is killed while waiting for a replica, MariaDB reports success, and only this counter reveals the problem.
const COMMIT_WITH_REPLICA: &str = "\
SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_master_no_tx'; COMMIT; \
SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_master_no_tx'; SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_master_status'";

pub(super) async fn commit(mut tx: MySqlTx) -> Result<()> {
    let was_used = tx.state == State::UsedByHandler;
    // Make sure that dropping `tx` does not send KILL: a killed commit would stop waiting for the replicas.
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
        // Return as soon as COMMIT has succeeded. A background task reads the remaining replies.
        Replication::None | Replication::Async => statements.len(),
        Replication::SemiSync | Replication::Galera => usize::MAX,
    };
    // Restore the session settings in the same request as the commit.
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
        // All handlers succeeded and their effects are stored, so remove the early-commit markers. If the removal
        // fails, operators will be asked to check effects that are in fact complete.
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

/// Deletes this transaction's witnesses (early-commit marker rows), except those that list an unfinished message. Those
/// must stay because the process may die before it has stored the messages as dead letters.
async fn prune_witnesses(tx: &mut MySqlTx) -> Result<()> {
    let Some(markers) = &tx.markers else { return Ok(()) };
    let sql = &tx.session.shared.database()?.witnesses;
    unfinished::prune(&mut tx.conn, sql, markers.witnesses()).await?;
    tx.script(vec!["COMMIT".into()]).await.map(drop)
}

/// Returns a committed transaction's connection to the pool once the server confirms that the session settings are
/// restored.
async fn return_connection(mut tx: MySqlTx) {
    if let Ok(Ok(())) = timeout(RESTORE_TIMEOUT, tx.conn.flush()).await {
        tx.set_ended().await;
    }
}

/// Fails if the replies to [`COMMIT_WITH_REPLICA`] show that a commit finished without a replica's acknowledgment,
/// although semi-synchronous replication is active.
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
        // No handler has used the connection, so nothing can have been committed early.
        return Ok(());
    }
    let was_stopped = number(&error) != DOES_NOT_EXIST || last_errors.iter().copied().any(may_have_rolled_back);
    let end = classify_early_end(&mut tx, !was_stopped).await?;
    if end.stores_claims() {
        let _ = timeout(CLEANUP_TIMEOUT, prune_witnesses(&mut tx)).await;
    }
    // Detect conflicts from the server's last errors, because the handler's error may not reveal them. Its type can
    // hide the driver's error, and after a deadlock, rolling back to a savepoint fails with the same error number as
    // calling a missing procedure.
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

/// Determines what was stored by a transaction that ended early, and ends the new transaction that the server has
/// implicitly started since.
///
/// `may_have_continued` says whether a handler may have run more statements after the early end. It is `false` if the
/// last thing that happened was a rollback by the server.
async fn classify_early_end(tx: &mut MySqlTx, may_have_continued: bool) -> Result<EarlyEnd> {
    // There are no markers in an XA transaction, where the server rejects a handler's COMMIT.
    let Some(markers) = &tx.markers else {
        return Ok(EarlyEnd::RolledBack);
    };
    let sessions = Arc::clone(&tx.session.shared);
    let rollbacks = markers.rollbacks;
    let Some(proof) = markers.proof(sessions.database()?) else {
        return Ok(EarlyEnd::RolledBack);
    };
    drain(&mut tx.conn).await.map_err(error::of_statement)?;
    // If a handler committed early and nothing was rolled back, commit the remaining work too. That work may belong to
    // other handlers in the batch, which succeeded and whose records are already stored.
    let is_complete = matches!(has_undone_nothing(tx, rollbacks).await, Ok(true))
        && matches!(is_visible_to_others(&sessions, proof.clone()).await, Ok(true))
        && tx.script(vec!["COMMIT".into()]).await.is_ok();
    let find = vec!["ROLLBACK".into(), "UNLOCK TABLES".into(), proof];
    if tx.script(find).await?.rows.is_empty() && !is_complete {
        // The records were rolled back. If a handler committed after that, its effects are stored without records.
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

/// Returns whether `query` finds a row on a second connection before the timeout. The transaction's own connection
/// would also see uncommitted rows.
async fn is_visible_to_others(sessions: &Arc<Sessions>, query: String) -> Result<bool> {
    let find = async {
        let mut other = sessions.begin_urgently().await?;
        Ok(!other.select(query).await?.is_empty())
    };
    timeout(LOOKUP_TIMEOUT, Box::pin(find)).await.unwrap_or(Ok(false))
}

/// Like [`drain`], but kills any statement that a cancelled handler has left running.
async fn stop_statement(tx: &mut MySqlTx) -> sqlx::Result<Vec<u16>> {
    let errors = {
        let mut drained = pin!(drain(&mut tx.conn));
        if let Ok(errors) = timeout(KILL_AFTER, &mut drained).await {
            return errors;
        }
        loop {
            // Ignore a failed KILL, because the statement may still finish by itself.
            let _ = tx.session.kill(Kill::Query).await;
            if let Ok(errors) = timeout(KILL_AFTER, &mut drained).await {
                break errors;
            }
        }
    };
    // The handler was cancelled at an unknown point in the wire protocol, so the connection is not safe to reuse.
    tx.conn.close_on_drop();
    errors
}

/// Reads all outstanding replies on the connection, and returns the error numbers among them.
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
