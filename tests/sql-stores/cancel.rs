//! Cancels `send` and `enqueue` at each await, and then commits.

use std::cell::Cell;
use std::time::Duration;

use inbox_consumer::Outbox;
use inbox_core::{EnqueueIn, Inbox, NewMessage, Transactions};
use inbox_test_servers::Proxy;
use inbox_test_support::{Logs, cancel_at};
use metrics_exporter_prometheus::PrometheusBuilder;

use super::{pool, proxy};
use crate::database::sqlx::{AssertSqlSafe, raw_sql};
use crate::database::{AFTER_CANCELLATION, Database, Store, write_effect};

/// What the store promises for a commit after a cancellation, unless the messages are stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promise {
    CommitFails,
    /// The commit may also succeed, if the log and a metric show the cancellation.
    Warning,
}

#[derive(Debug, Clone, Copy)]
enum Call {
    Send,
    Enqueue,
    EnqueueBatch,
}

/// One transaction of a new store, on a new connection.
#[derive(Debug)]
pub(crate) struct Case {
    name: String,
    call: Call,
    is_first_use: bool,
    waits: usize,
    has_finished: Cell<bool>,
}

impl Case {
    /// Returns the statement that writes the application's own change.
    pub(crate) fn effect(&self) -> String {
        format!("INSERT INTO effects VALUES ('{}')", self.name)
    }

    /// Makes the call, and cancels it.
    pub(crate) async fn cancel<S: Transactions + EnqueueIn<T>, T: Send>(&self, inbox: &Inbox<S>, tx: &mut T) {
        if !self.is_first_use {
            let earlier = NewMessage::new(format!("before {}", self.name), "").unwrap();
            inbox.enqueue(tx, earlier).await.unwrap();
        }
        let finished = cancel_at(self.waits, self.call(inbox, tx)).await;
        self.has_finished.set(finished.is_some());
    }

    async fn call<S: Transactions + EnqueueIn<T>, T: Send>(&self, inbox: &Inbox<S>, tx: &mut T) {
        let name = &self.name;
        let message = |number| {
            NewMessage::new(format!("{name}/{number}"), "")
                .unwrap()
                .subject("orders")
        };
        match self.call {
            Call::Send => _ = Outbox::new(inbox).unwrap().send(tx, message(0)).await.unwrap(),
            Call::Enqueue => _ = inbox.enqueue(tx, message(0)).await.unwrap(),
            Call::EnqueueBatch => _ = inbox.enqueue_batch(tx, [0, 1, 2].map(message)).await.unwrap(),
        }
    }

    const fn messages(&self) -> i64 {
        match self.call {
            Call::Send | Call::Enqueue => 1,
            Call::EnqueueBatch => 3,
        }
    }
}

/// Runs `transaction` for each case. It connects through `proxy`, and returns whether its commit has succeeded.
pub(crate) async fn at_each_await(
    database: &Database,
    proxy: &Proxy,
    promise: Promise,
    transaction: impl AsyncFn(&Case) -> bool,
) {
    database.inbox().await;
    // So each round trip is an await.
    proxy.delay_answers(Duration::from_millis(1));
    let calls = [(Call::Send, true), (Call::Enqueue, false), (Call::EnqueueBatch, false)];
    let mut broken = Vec::new();
    for (call, is_first_use) in calls {
        for waits in 0.. {
            let case = Case {
                name: format!("{call:?}-{is_first_use}-{waits}"),
                call,
                is_first_use,
                waits,
                has_finished: Cell::new(false),
            };
            let kept = keeps_promise(database, promise, &case, &transaction).await;
            broken.extend(kept.err().map(|how| format!("{}: {how}", case.name)));
            if case.has_finished.get() {
                break;
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
    let messages = database.number("SELECT count(*) FROM inbox_pending").await;
    assert_eq!(database.counts().await.0, messages, "records and messages");
}

async fn keeps_promise(
    database: &Database,
    promise: Promise,
    case: &Case,
    transaction: &impl AsyncFn(&Case) -> bool,
) -> Result<(), String> {
    let (warnings, _collecting) = Logs::warnings();
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let committed = tokio::time::timeout(Duration::from_secs(30), Box::pin(transaction(case))).await;
    let is_committed = committed.map_err(|_| "it hangs")?;

    let name = &case.name;
    let effects = format!("SELECT count(*) FROM effects WHERE id = '{name}'");
    let messages = format!("SELECT count(*) FROM inbox_pending WHERE message_id LIKE '{name}/%'");
    let stored = (database.number(&effects).await, database.number(&messages).await);
    let is_count = |line: &str| line.starts_with("inbox_cancelled_enqueues") && line.ends_with(" 1");
    let reports = warnings.count("code=enqueue_*");
    let is_reported = reports == 1 && recorder.handle().render().lines().any(is_count);
    let is_whole = is_committed && stored == (1, case.messages());
    let is_kept = match (case.has_finished.get(), is_committed) {
        (true, _) => is_whole && reports == 0,
        (false, false) => stored == (0, 0),
        (false, true) => is_whole || (promise == Promise::Warning && is_reported && stored == (1, 0)),
    };
    is_kept
        .then_some(())
        .ok_or_else(|| format!("committed: {is_committed}, reported: {is_reported}, effects and messages: {stored:?}"))
}

#[tokio::test]
async fn commit_of_sqlx_after_a_cancellation_keeps_the_promise_of_its_server() {
    let database = Database::new(1).await;
    let (proxy, options) = proxy(&database);
    at_each_await(&database, &proxy, AFTER_CANCELLATION, async |case| {
        let pool = pool(options.clone(), 1).await;
        let inbox = Inbox::new(Store::new(pool.clone()), "billing").unwrap();
        let mut tx = pool.begin().await.unwrap();
        raw_sql(AssertSqlSafe(case.effect())).execute(&mut *tx).await.unwrap();
        case.cancel(&inbox, &mut tx).await;
        tx.commit().await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn commit_of_the_store_after_a_cancellation_has_the_messages_or_fails() {
    let database = Database::new(1).await;
    let (proxy, options) = proxy(&database);
    at_each_await(&database, &proxy, Promise::CommitFails, async |case| {
        let inbox = Inbox::new(Store::new(pool(options.clone(), 1).await), "billing").unwrap();
        let mut tx = inbox.store().begin().await.unwrap();
        write_effect(&mut tx, &case.name).await.unwrap();
        case.cancel(&inbox, &mut tx).await;
        inbox.store().commit(tx).await.is_ok()
    })
    .await;
}
