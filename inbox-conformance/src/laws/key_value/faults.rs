//! Tests that `KeyValueInbox` propagates the database's errors and tolerates a clock that goes backward.

use std::time::Duration;

use inbox_core::{ErrorKind, Transactions, Upkeep};

use super::rules::{read, store_all};
use super::support::{ENGINE_BUG, SHORT, Store, calls_of};
use crate::consumer::Consumer;
use crate::context::{Check, Context, Problem, expect};
use crate::pending::{Change, LONG};

pub(super) async fn check(cx: &Context, store: &Store, consumer: &Consumer) -> Check {
    errors(cx, store, consumer).await?;
    ends(cx, store).await?;
    newer_version(cx, store).await?;
    clock_goes_back(cx, store).await
}

fn expect_failure<T>(result: inbox_core::Result<T>, kind: Option<ErrorKind>) -> Check {
    let found = result.err().map(|error| error.kind());
    expect(found == kind, format!("the error kind {kind:?}"), format!("{found:?}"))
}

async fn errors(cx: &Context, store: &Store, consumer: &Consumer) -> Check {
    cx.case(
        "a database call that fails once, which the store may retry only after a conflict",
        ENGINE_BUG,
    );
    let fail_with = |kind| {
        cx.step(format!("made the next database call fail with {kind:?}"));
        store.database().controls().next_failure = Some(kind);
    };
    let key = consumer.key(cx.new_id());
    fail_with(ErrorKind::Conflict);
    expect_failure(store.forget(&key).await, None)?;
    fail_with(ErrorKind::OutcomeUnknown);
    expect_failure(store.forget(&key).await, Some(ErrorKind::OutcomeUnknown))?;
    fail_with(ErrorKind::Unavailable);
    expect_failure(store.check().await, Some(ErrorKind::Unavailable))
}

async fn ends(cx: &Context, store: &Store) -> Check {
    cx.case(
        "a handler that fails and is rolled back, and a commit after a canceled enqueue",
        ENGINE_BUG,
    );
    let fails = async {
        store.classify(&std::fmt::Error);
        Ok(store.rollback(store.begin().await?).await?)
    };
    let calls = calls_of(store, fails).await?;
    let is_forwarded = (calls.classifications, calls.rollbacks) == (1, 1);
    expect(
        is_forwarded,
        "the store to call the database's `classify` and `rollback`",
        format!("{calls:?}"),
    )?;

    let mut tx = store.begin().await?;
    if let Some(enqueues) = store.unfinished_enqueues(&mut tx) {
        enqueues.begin();
    }
    expect_failure(store.commit(tx).await, Some(ErrorKind::Handler))
}

async fn newer_version(cx: &Context, store: &Store) -> Check {
    cx.case("data written by a newer version of the store", ENGINE_BUG);
    let database = store.database();
    let key = vec![0];
    let version = read(database, &key).await?;
    let version = version.ok_or_else(|| Problem::new("`setup` to store the schema version", "none"))?;
    store_all(database, &[(key.clone(), vec![u8::MAX])]).await?;
    cx.step("called `ready`, `setup` and `check`");
    expect_failure(store.ready().await, Some(ErrorKind::Schema))?;
    expect_failure(store.setup().await, Some(ErrorKind::Schema))?;
    let health = store.check().await?;
    expect(!health.is_healthy(), "`check` to report a fault", &health)?;
    Ok(store_all(database, &[(key, version)]).await?)
}

/// Checks that message order and fencing tokens survive a clock that goes backward.
///
/// After rewinding the clock, we open a new store for each call, as a new process would. A store therefore cannot pass
/// by remembering in memory the highest time that it has seen.
async fn clock_goes_back(cx: &Context, store: &Store) -> Check {
    cx.case(
        "two messages with one ordering key, with the clock moving backward between them",
        ENGINE_BUG,
    );
    let process = || cx.consumer("clock");
    let ids = cx.new_ids(2);
    let one = process().await?;
    let mut messages = one.messages(&[Some("key"); 2]);
    // Give the second message the lower id, so that it would sort first if both got the same timestamp.
    messages[0].message.id = ids[1];
    messages[1].message.id = ids[0];
    one.try_advance_clock(SHORT).await?;
    one.park(&messages[..1], Duration::ZERO).await?;
    let first = one.take_only(ids[1], LONG).await?;

    store.database().controls().clock_ahead -= SHORT;
    process().await?.park(&messages[1..], Duration::ZERO).await?;
    process().await?.change(Change::Release(first), true).await?;
    let second = process().await?.take_only(ids[1], LONG).await?;
    one.try_advance_clock(SHORT).await?;
    let expected = format!("a token greater than {}", first.token);
    expect(second.token > first.token, expected, second.token)
}
