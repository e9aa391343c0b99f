//! Commits a transaction. Redis cannot roll back, so if a command fails, we undo the inbox's own writes explicitly.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use inbox_core::{EarlyEnd, Error, ErrorKind, Key, Result};
use redis::{Arg, Cmd, Pipeline, RedisError, Value as Reply};

use super::error_watch::ErrorWatch;
use super::guard::check_allowed;
use super::{NewRecord, RedisTx};
use crate::error;
use crate::schema::lua;

/// Sends the whole transaction in one round trip: `MULTI`, the handler's commands, the inbox's own writes and `EXEC`.
pub(crate) async fn commit(mut tx: RedisTx) -> Result<()> {
    if let Err(error) = tx.enqueues.check() {
        return Box::pin(tx.rollback()).await.and(Err(error));
    }
    if tx.records.is_empty() && tx.effects.is_empty() && tx.changes.is_empty() {
        return Box::pin(tx.unwatch()).await;
    }
    tx.effects.cmd_iter().try_for_each(check_allowed)?;
    let watch = ErrorWatch::of(&mut tx);
    let mut commands = Pipeline::new();
    let probe = needs_ordinary_write(&tx).then(|| tx.guards.probe());
    let start = probe.into_iter().chain(watch.as_ref().map(ErrorWatch::start));
    for command in start.chain(tx.effects.cmd_iter().cloned()) {
        commands.add_command(command);
    }
    // The positions of the handlers' commands.
    let effects = commands.len() - tx.effects.len()..commands.len();
    for record in &tx.records {
        commands.add_command(set(record));
    }
    // These commands must run after the `SET`s above, which can give each record a TTL. A command that stores a message
    // for later processing removes that TTL, because the record must not expire while its message is pending.
    for change in &mut tx.changes {
        commands.add_command(change.command.take());
    }
    if let Some(watch) = &watch {
        commands.add_command(watch.end());
    }
    let replies = tx.connection.send_once(commands.atomic(), Duration::ZERO).await;
    let mut replies = replies.map_err(|error| outcome_unknown("the connection broke during the commit", error))?;
    let mut results = match replies.pop().unwrap_or(Reply::Nil) {
        Reply::Array(results) => results,
        exec if replies.iter().skip(1).any(has_run) => non_atomic_results(&mut tx, replies, &exec),
        exec => return Err(exec_error(&mut tx, &commands, &effects, &replies, &exec)),
    };
    tx.connection.unbind();
    // The probe and the watch are only safeguards, so an error from one of them does not fail the commit.
    results[..effects.start].fill(Reply::Nil);
    let marked = watch.filter(|_| results.pop() == Some(Reply::Int(1)));
    let has_effects = has_effects(&tx, &commands, &effects, &results);
    let consequence = if has_effects {
        "Redis has run the other commands"
    } else {
        "no command of a handler took effect"
    };
    let failure = failures(&tx, &commands, &effects, &results, consequence).next();
    if let Some(failure) = failure {
        return Err(Box::pin(undo_partial_commit(tx, &results[effects.end..], has_effects, failure)).await);
    }
    if results[effects.end..].iter().any(|reply| *reply != Reply::Okay) {
        let message = "a record exists although its key was watched, so the handler's changes may have been made \
                       twice; connect to Redis without a proxy that shares connections";
        return Err(Error::new(ErrorKind::Store, message).with_possible_effects());
    }
    if let Some(watch) = marked {
        let unmark = watch.unmark(&tx);
        let unmarked: Result<()> = Box::pin(tx.connection.send(&unmark, "mark messages as processed")).await;
        unmarked.map_err(|error| outcome_unknown("the commit's records may still be marked as unfinished", error))?;
        tx.connection.unbind();
    }
    // Wait for replicas in a separate round trip. If `WAIT` were pipelined with `EXEC`, we would only see a failed
    // command once the replicas had responded. Slow replicas would then delay undoing the commit's records.
    if let Some(wait_for) = tx.guards.wait_for {
        let waited = Box::pin(wait_for.wait(&mut tx.connection, None)).await;
        tx.connection.unbind();
        waited.map_err(|error| outcome_unknown("a failover could still lose the commit", error))?;
    }
    Ok(())
}

/// Returns whether the commit needs an extra `SET`, so that a server that rejects writes rejects the whole commit.
///
/// A server that is full or lacks replicas admits a transaction of scripts, and then rejects only the writes in them.
/// The [`ErrorWatch`] could not save its counts, and a message whose handler's script failed would count as processed.
/// A record's `SET` prevents that, but a dequeued message has none.
fn needs_ordinary_write(tx: &RedisTx) -> bool {
    tx.records.is_empty() && !tx.changes.is_empty() && !tx.effects.is_empty()
}

/// Returns the `SET NX` command that writes a record with its TTL, if any, unless the record already exists.
fn set(record: &NewRecord) -> Cmd {
    let mut set = Cmd::with_capacity(6, record.key.len() + record.value.len() + 30);
    set.arg(("SET", &record.key, &record.value, "NX"));
    set.arg(record.retention_millis.map(|millis| ("PX", millis)));
    set
}

fn outcome_unknown(why: &str, cause: impl std::error::Error + Send + Sync + 'static) -> Error {
    let message = format!(
        "{why}, so the message may or may not be processed: {cause}; process it again, and do not undo anything: if \
         the commit succeeded, it is a duplicate"
    );
    Error::new(ErrorKind::OutcomeUnknown, message).with_source(cause)
}

fn is_queued(reply: &Reply) -> bool {
    matches!(reply, Reply::SimpleString(status) if status == "QUEUED")
}

fn has_run(reply: &Reply) -> bool {
    !is_queued(reply) && !matches!(reply, Reply::ServerError(_))
}

/// Handles a commit whose commands ran individually because the server or a proxy rejected or dropped `MULTI`. Logs an
/// error, and returns the commands' results in the form that `EXEC` would have.
fn non_atomic_results(tx: &mut RedisTx, replies: Vec<Reply>, exec: &Reply) -> Vec<Reply> {
    tracing::error!(
        code = "redis_commit_not_atomic",
        multi = ?replies.first(),
        help = "Redis or a proxy rejected MULTI; `multi` is its reply. Allow this user to run MULTI. Check the keys \
                that handlers wrote at this time for duplicate or conflicting updates; see \
                docs/src/runbooks/dead-letters.md.",
        "Redis ran a commit without a transaction, so conflicts were not checked; its effects may be duplicated or \
         inconsistent"
    );
    tx.guards.supports_multi.store(false, Ordering::Relaxed);
    // No transaction ran, so the connection is still watching keys and must not return to the pool.
    tx.connection.prevent_reuse();
    let results = replies.into_iter().skip(1);
    results
        .map(|reply| if is_queued(&reply) { exec.clone() } else { reply })
        .collect()
}

/// Builds the error for an `EXEC` that returned no results. `replies` holds the replies to `MULTI` and to the queued
/// commands.
fn exec_error(tx: &mut RedisTx, commands: &Pipeline, effects: &Range<usize>, replies: &[Reply], exec: &Reply) -> Error {
    const UNKNOWN_REPLY: &str = "the commit got an unknown answer";
    let error = match tx.connection.error_in(exec) {
        // The commit may have succeeded: a proxy could have lost its upstream connection after forwarding `EXEC`.
        Some(error) if error::is_unknown(&error) => return outcome_unknown(UNKNOWN_REPLY, error),
        error => error,
    };
    let is_aborted = error.as_ref().and_then(RedisError::code) == Some(error::EXEC_ABORTED);
    if is_aborted || *exec == Reply::Nil {
        tx.connection.unbind();
    }
    // If several commands were rejected, prefer a `Denied` error. That kind means that the ACL forbids one of the
    // inbox's own commands, so the ACL needs fixing whatever the handler did. A denied handler command has the kind
    // `Handler` instead.
    let failures = failures(tx, commands, effects, &replies[1..], "no command ran");
    if let Some(failure) = failures.min_by_key(|failure| failure.kind() != ErrorKind::Denied) {
        return failure;
    }
    match error {
        // The server queued every command, but ran out of memory or became a replica before `EXEC`.
        Some(error) if is_aborted => {
            let message = format!("could not commit: {error}; nothing was written, try again");
            Error::new(ErrorKind::Unavailable, message).with_source(error)
        }
        Some(error) if error.code() == Some(error::CROSS_SLOT) => {
            let message = format!("could not commit: {error}; no command ran; {}", error::SAME_HASH_TAG);
            Error::new(ErrorKind::Handler, message).with_source(error)
        }
        Some(error) => error::command_error("commit", error),
        None if *exec == Reply::Nil => {
            let message = "another client changed a key that this transaction watches; run the transaction again";
            Error::new(ErrorKind::Conflict, message)
        }
        None => outcome_unknown(UNKNOWN_REPLY, std::io::Error::other("EXEC returned no list of results")),
    }
}

/// Returns whether a handler that has queued commands may have changed anything.
fn has_effects(tx: &RedisTx, commands: &Pipeline, effects: &Range<usize>, results: &[Reply]) -> bool {
    // A failed commit does not undo the handler's changes to pending messages.
    let changes_pending = tx.enqueued > 0 || tx.has_replaced;
    let mut results = commands.cmd_iter().zip(results).take(effects.end).skip(effects.start);
    results
        .any(|(command, reply)| changes_pending || !matches!(reply, Reply::ServerError(_)) || can_fail_halfway(command))
}

/// Returns whether a command can write and then fail. Scripts, functions and the commands of modules, such as
/// `JSON.MSET`, can. Redis's own commands validate before they write.
fn can_fail_halfway(command: &Cmd) -> bool {
    let Some(Arg::Simple(name)) = command.args_iter().next() else {
        return true;
    };
    let name = String::from_utf8_lossy(name).to_ascii_uppercase();
    ["EVAL", "FCALL", "."].iter().any(|part| name.contains(part))
}

/// Undoes the inbox's own writes after a command failed inside `EXEC`, and returns the error to report for the commit.
/// `results` are the replies to those writes.
async fn undo_partial_commit(tx: RedisTx, results: &[Reply], has_effects: bool, failure: Error) -> Error {
    let report = |message: String| {
        if !has_effects {
            return Error::new(failure.kind(), message).with_source(failure.clone());
        }
        // Make the error non-retryable, because a retry would repeat the handler's commands that succeeded.
        let kind = if failure.is_retryable() {
            ErrorKind::Store
        } else {
            failure.kind()
        };
        Error::new(kind, message)
            .with_early_end(EarlyEnd::PartlyRolledBack)
            .with_possible_effects()
            .with_source(failure.clone())
    };
    let error = report(failure.to_string());
    let changes = &results[tx.records.len()..];
    match undo(tx, changes, &error).await {
        Ok(()) => error,
        Err(cause) => report(format!("{failure}; the inbox could not undo its own changes: {cause}")),
    }
}

/// Reverts the inbox's own writes after a commit that failed with `error`, so that its messages do not count as
/// processed.
///
/// If no command of a handler took effect, the messages are new or pending again. Otherwise, another attempt would
/// repeat the commands that have run. The claimed messages then keep their records, marked as unfinished, and the
/// dequeued messages become dead letters.
///
/// If the undo fails too, this store retries it before its next operation on the same message. Meanwhile, other
/// processes see only what the [`ErrorWatch`] has marked.
async fn undo(mut tx: RedisTx, replies_to_changes: &[Reply], error: &Error) -> Result<()> {
    let guards = tx.guards.clone();
    let stored_error = error.may_have_effects().then(|| error.stored_text());
    let changes = tx.changes.drain(..).zip(replies_to_changes);
    let applied = changes.filter(|(_, reply)| **reply == Reply::Okay);
    let mut undos: HashMap<_, _> = applied
        .flat_map(|(change, _)| change.undos)
        .map(|(key, undo)| (key, undo.arg(stored_error.as_deref().unwrap_or_default())))
        .collect();
    undos.extend(tx.records.iter().filter_map(|record| {
        let key = guards.db.keys.parse_record(&record.key)?;
        // No handler has run for a message that the transaction was to park or enqueue.
        let is_parked = tx.parks(&key);
        let undo = guards.db.script_for(lua!("undo_claim"), &key);
        Some((key, undo.arg((&record.value, stored_error.is_some() && !is_parked))))
    }));
    let keys: Vec<Key> = undos.keys().cloned().collect();
    guards.undos.lock().extend(undos);
    // Return the transaction's connection to the pool, so that the undo can reuse it instead of opening a new one.
    drop(tx);
    guards.undo(&keys).await
}

/// Returns an error for each command that failed. The handler has queued the commands at `effects`.
fn failures(
    tx: &RedisTx,
    commands: &Pipeline,
    effects: &Range<usize>,
    replies: &[Reply],
    consequence: &str,
) -> impl Iterator<Item = Error> {
    let replies = commands.cmd_iter().zip(replies).enumerate();
    replies.filter_map(move |(index, (command, reply))| {
        let error = tx.connection.error_in(reply)?;
        Some(failure(command, effects.contains(&index), error, consequence))
    })
}

fn failure(command: &Cmd, is_effect: bool, error: RedisError, consequence: &str) -> Error {
    let kind = match error::kind_of(&error) {
        kind if !is_effect || kind.is_retryable() => kind,
        _ => ErrorKind::Handler,
    };
    // Identify the command by its name and key. For `EVAL`, the first argument is the multi-line script, so omit it.
    let words = command.args_iter().take(2).map(|argument| match argument {
        Arg::Simple(bytes) if !bytes.contains(&b'\n') => String::from_utf8_lossy(bytes).into_owned(),
        _ => String::new(),
    });
    let command = words.collect::<Vec<_>>().join(" ");
    let mut message = format!("`{}` failed: {error}; {consequence}", command.trim_end());
    if error.code() == Some(error::CROSS_SLOT) {
        message = format!("{message}; {}", error::SAME_HASH_TAG);
    }
    Error::new(kind, message).with_source(error)
}
