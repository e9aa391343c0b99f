//! While a backup holds a snapshot, searches do not pass the deleted rows again, and still miss nothing.

mod lanes;
mod surveys;

use std::cell::Cell;
use std::time::Duration;

use inbox_core::{Inbox, Lease, NewMessage, Pending, PendingMessage, Purge, Take, Transactions, Upkeep};
use inbox_test_support::{OneMessage, eventually};

use crate::database::sqlx::{self, Postgres, raw_sql};
use crate::database::{Database, Server, Store, id, pool};
use crate::sql::handover;
use crate::without_keys::HOUR;

const KEY: &str = "customer";
const DELETED: usize = 3_000;

const ENTRIES_READ: &str = "SELECT sum(idx_tup_read)::bigint FROM pg_stat_user_indexes WHERE relname = 'inbox_pending'";

/// Each survey of busy keys reads this index once.
const SURVEYS: &str = "SELECT idx_scan FROM pg_stat_user_indexes WHERE indexrelname = 'inbox_events_due'";

/// Only a hand-over within bounds reads this index.
const HANDED_OVER: &str = "SELECT idx_scan FROM pg_stat_user_indexes WHERE indexrelname = 'inbox_events_running'";

/// A private server, because a snapshot affects all its users.
struct Backup {
    database: Database,
    inbox: Inbox<Store>,
    sent: Cell<usize>,
    snapshot: sqlx::Transaction<'static, Postgres>,
    _server: Server,
}

impl Backup {
    async fn begin(connections: u32) -> Self {
        let server = Server::start();
        let database = Database::on(&server.url(), connections).await;
        let inbox = database.inbox().await;
        let snapshot = old_snapshot(&database).await;
        Self {
            database,
            inbox,
            sent: Cell::new(0),
            snapshot,
            _server: server,
        }
    }

    /// Returns a store that has not seen the snapshot yet.
    fn newcomer(&self) -> Inbox<Store> {
        Inbox::new(Store::new(self.database.pool.clone()), "billing").unwrap()
    }

    async fn enqueue(&self, messages: impl IntoIterator<Item = NewMessage>) {
        enqueue(&self.inbox, messages).await;
    }

    /// Enqueues messages, and lets an inbox take and finish them.
    async fn pass(&self, inbox: &Inbox<Store>, count: usize, key: Option<&str>) {
        let first = self.sent.replace(self.sent.get() + count);
        enqueue(
            inbox,
            (first..first + count).map(|number| message(&number.to_string(), key)),
        )
        .await;
        let all = Take::new(u32::MAX / 2, HOUR).per_key(u32::MAX / 2);
        let taken = inbox.store().take_batch(inbox.group(), &all).await.unwrap().messages;
        assert_eq!(taken.len(), count);
        let leases: Vec<Lease> = taken.iter().map(|pending| pending.message.lease()).collect();
        inbox.store().finish_batch(inbox.group(), &leases).await.unwrap();
    }

    /// Returns the number of index entries that one message, an empty take and a count cost.
    async fn cost(&self, inbox: &Inbox<Store>, key: Option<&str>) -> usize {
        let before = self.database.statistic(ENTRIES_READ).await;
        self.pass(inbox, 1, key).await;
        assert_eq!(next(inbox).await, [""; 0]);
        inbox.count_pending().await.unwrap();
        (self.database.statistic(ENTRIES_READ).await - before)
            .try_into()
            .unwrap()
    }

    /// Older servers need seconds to report their statistics, so each cost would include a search from the start.
    async fn can_tell_costs(&self) -> bool {
        const VERSION: &str = "SELECT current_setting('server_version_num')::bigint";
        self.database.number(VERSION).await >= 150_000
    }

    /// Leaves many deleted rows, and waits until the inbox no longer reads them.
    async fn until_bounded(&self, key: Option<&str>) {
        self.pass(&self.inbox, DELETED, key).await;
        if !self.can_tell_costs().await {
            if let Some(key) = key {
                self.after_surveys(key).await;
            }
            return;
        }
        eventually("takes skip the deleted rows", async || {
            self.cost(&self.inbox, key).await < DELETED / 3
        })
        .await;
    }

    /// Lets messages of a busy key pass until the bounds have had several chances to move on.
    async fn after_surveys(&self, key: &str) {
        let before = self.database.statistic(SURVEYS).await;
        eventually("there are surveys", async || {
            self.pass(&self.inbox, 50, Some(key)).await;
            self.database.statistic(SURVEYS).await >= before + 4
        })
        .await;
    }

    async fn take_one(&self, name: &str) -> Lease {
        let taken = take(&self.inbox).await;
        assert_eq!(names(&taken), [name]);
        taken[0].message.lease()
    }

    async fn finish_in_order(&self, names: &[&str]) {
        for name in names {
            let (store, lease) = (self.inbox.store(), self.take_one(name).await);
            assert_eq!(next(&self.inbox).await, [""; 0], "beside {name}");
            store.finish_batch(self.inbox.group(), &[lease]).await.unwrap();
        }
    }
}

/// Takes a snapshot, and lets enough transactions pass for it to count as old.
async fn old_snapshot(database: &Database) -> sqlx::Transaction<'static, Postgres> {
    let observer = database.observer().await;
    let begin = observer.pool.begin_with("BEGIN ISOLATION LEVEL REPEATABLE READ");
    let mut snapshot = begin.await.unwrap();
    raw_sql("SELECT 1").execute(&mut *snapshot).await.unwrap();
    for _ in 0..200 {
        database.run("SELECT txid_current()").await;
    }
    snapshot
}

fn message(name: &str, key: Option<&str>) -> NewMessage {
    let mut message = NewMessage::new(name, "").unwrap();
    message.ordering_key = key.map(Into::into);
    message
}

async fn enqueue(inbox: &Inbox<Store>, messages: impl IntoIterator<Item = NewMessage>) {
    let mut tx = inbox.store().begin().await.unwrap();
    let messages: Vec<_> = messages.into_iter().collect();
    inbox.enqueue_batch(&mut tx, messages).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
}

async fn take(inbox: &Inbox<Store>) -> Vec<PendingMessage> {
    inbox.store().take(inbox.group(), 10, HOUR).await.unwrap()
}

async fn next(inbox: &Inbox<Store>) -> Vec<String> {
    names(&take(inbox).await)
}

fn names(taken: &[PendingMessage]) -> Vec<String> {
    taken.iter().map(|one| one.message.original_id.clone()).collect()
}

#[tokio::test]
async fn takes_and_counts_skip_deleted_rows_also_behind_messages_that_stay() {
    let backup = Backup::begin(1).await;
    let (inbox, store) = (&backup.inbox, backup.inbox.store());
    // A dead letter blocks its key, whose next message is due and has no hint. Another message keeps running.
    for (name, key) in [("blocker", Some("blocked")), ("blocked", Some("blocked"))] {
        backup.enqueue([message(name, key)]).await;
    }
    let lease = backup.take_one("blocker").await;
    assert!(store.block(&inbox.key(lease.id), lease.token, "no").await.unwrap());
    backup.enqueue([message("slow", None)]).await;
    backup.take_one("slow").await;

    for key in [None, Some(KEY)] {
        backup.until_bounded(key).await;
        assert!(backup.cost(&backup.newcomer(), key).await > DELETED);
        let counts = inbox.count_pending().await.unwrap();
        assert_eq!((counts.waiting, counts.running, counts.dead), (1, 1, 1));
    }

    // Another process hands the key over, and knows nothing of these bounds.
    let other = backup.newcomer();
    assert!(store.retry(&inbox.key(id("blocker"))).await.unwrap());
    let lease = take(&other).await[0].message.lease();
    store.finish_batch(inbox.group(), &[lease]).await.unwrap();
    backup.finish_in_order(&["blocked"]).await;
}

#[tokio::test]
async fn late_commit_is_found_by_the_next_take_and_in_order() {
    let backup = Backup::begin(1).await;
    backup.until_bounded(Some(KEY)).await;
    let application = backup.database.observer().await;
    for (name, key) in [("late", Some(KEY)), ("late without a key", None)] {
        let mut tx = application.pool.begin().await.unwrap();
        backup.inbox.enqueue(&mut tx, message(name, key)).await.unwrap();
        backup.after_surveys(KEY).await;
        backup.enqueue(key.map(|_| message("later", key))).await;
        tx.commit().await.unwrap();
        backup.finish_in_order(&[name]).await;
        if key.is_some() {
            backup.finish_in_order(&["later"]).await;
        }
    }
}

#[tokio::test]
async fn retried_message_waits_for_the_running_one_and_then_comes_first() {
    let backup = Backup::begin(1).await;
    let (inbox, store) = (&backup.inbox, backup.inbox.store());
    backup.until_bounded(Some(KEY)).await;
    backup.enqueue([message("dead", Some(KEY))]).await;
    let lease = backup.take_one("dead").await;
    assert!(store.fail(&inbox.key(lease.id), lease.token, "no", None).await.unwrap());
    backup.after_surveys(KEY).await;

    backup
        .enqueue(["running", "last"].map(|name| message(name, Some(KEY))))
        .await;
    let running = backup.take_one("running").await;
    assert!(store.retry(&inbox.key(lease.id)).await.unwrap());
    assert_eq!(next(inbox).await, [""; 0]);
    store.finish_batch(inbox.group(), &[running]).await.unwrap();
    backup.finish_in_order(&["dead", "last"]).await;
}

#[tokio::test]
async fn message_that_was_moved_behind_the_bounds_is_found_and_not_overtaken() {
    let backup = Backup::begin(1).await;
    backup.until_bounded(Some(KEY)).await;
    for (name, key) in [
        ("moved", Some(KEY)),
        ("moved without a key", None),
        ("later", Some(KEY)),
    ] {
        backup.enqueue([message(name, key)]).await;
    }
    let update = "UPDATE inbox_pending SET available_at = now() - interval '1 day' WHERE message_id LIKE 'moved%'";
    backup.database.run(update).await;
    let mut taken = Vec::new();
    eventually("they are found", async || {
        taken = next(&backup.inbox).await;
        !taken.is_empty()
    })
    .await;
    assert_eq!(taken, ["moved", "moved without a key"]);
}

#[tokio::test]
async fn positions_that_begin_again_keep_their_order() {
    let backup = Backup::begin(1).await;
    backup.until_bounded(Some(KEY)).await;
    backup.database.run("TRUNCATE inbox_pending RESTART IDENTITY").await;
    for name in ["first", "second"] {
        backup.enqueue([message(name, Some(KEY))]).await;
    }
    backup.finish_in_order(&["first", "second"]).await;
}

#[tokio::test]
async fn purges_skip_purged_records_and_still_find_an_older_one() {
    const READ: &str = "SELECT idx_tup_read FROM pg_stat_user_indexes WHERE indexrelname = 'inbox_events_purge'";
    const RECORDS: i64 = 600_000;
    let backup = Backup::begin(1).await;
    let (database, store, group) = (&backup.database, backup.inbox.store(), backup.inbox.group());
    let insert = |records| {
        format!(
            "INSERT INTO inbox_events (event_id, consumer_group, processed_at)
             SELECT lpad(to_hex(n), 32, '0')::uuid, 'billing', now() - interval '1 day' FROM generate_series(1, {records}) n"
        )
    };
    database
        .run(&format!("{}; DELETE FROM inbox_events", insert(RECORDS)))
        .await;
    let purge = Purge::older_than(Duration::from_hours(1)).of_group(group.clone());
    eventually("a purge skips them", async || {
        let before = database.statistic(READ).await;
        store.purge(&purge).await.unwrap();
        store.record_ages(group).await.unwrap();
        database.statistic(READ).await - before < 2 * RECORDS
    })
    .await;

    database.run(&insert(1)).await;
    eventually("it is purged", async || store.purge(&purge).await.unwrap().removed == 1).await;
}

/// Runs more seeds until enough hand-overs have used the bounds.
#[tokio::test]
async fn free_key_can_be_taken_after_each_step_within_bounds() {
    let backup = Backup::begin(12).await;
    let takers = [(); 2].map(|()| backup.newcomer().store().clone());
    let seeds = handover::prepare(&backup.database, &backup.inbox).await;
    for seed in seeds.start..seeds.end + 100 {
        handover::run(&backup.database, &backup.inbox, &takers, seed).await;
        if seed + 1 >= seeds.end && backup.database.number(HANDED_OVER).await > 100 {
            return;
        }
    }
    panic!("the takes have no bounds");
}

#[tokio::test]
async fn setup_adds_the_index_and_takes_work_without_it() {
    let backup = Backup::begin(1).await;
    let is_noted = async || format!("{:?}", backup.inbox.check().await.unwrap()).contains("index of running messages");
    backup.database.run("DROP INDEX inbox_events_running").await;
    assert!(is_noted().await);
    backup.until_bounded(None).await;
    backup.pass(&backup.inbox, 100, Some(KEY)).await;
    backup.inbox.setup().await.unwrap();
    assert!(!is_noted().await);
    backup.until_bounded(Some(KEY)).await;
}

#[tokio::test]
async fn takes_and_purges_work_for_a_role_that_may_not_see_other_sessions() {
    const REFUSED: &str = "SELECT last_value - 1 + is_called::int FROM refusals";
    let backup = Backup::begin(1).await;
    let (database, schema) = (&backup.database, &backup.database.schema);
    // This view stands in for a revoked one, and counts how often it refuses.
    let create = "
        CREATE SEQUENCE refusals;
        CREATE FUNCTION refuse() RETURNS name LANGUAGE plpgsql AS
            'BEGIN PERFORM nextval(''refusals''); RAISE insufficient_privilege; END';
        CREATE VIEW pg_stat_activity AS SELECT refuse() AS datname, backend_xmin, backend_xid FROM pg_catalog.pg_stat_activity";
    database.run(create).await;
    let options = database
        .options()
        .options([("search_path", format!("{schema},pg_catalog"))]);
    let inbox = Inbox::new(Store::new(pool(options, 1).await), "billing").unwrap();
    eventually("a survey is refused", async || {
        backup.pass(&inbox, 100, Some(KEY)).await;
        database.number(REFUSED).await > 0
    })
    .await;
    let everything = Purge::everything().of_group(inbox.group().clone());
    assert!(inbox.store().purge(&everything).await.unwrap().removed > 0);
    assert_eq!(database.number(REFUSED).await, 2);
}
