//! What runs per job or per dequeue reads as many pages of a large table as of a small one, although it was planned on
//! an empty table.

use futures_util::future::join_all;
use inbox_core::{Inbox, NewMessage, Pending, Transactions, Update};
use inbox_test_support::eventually;

use crate::database::{Database, Server, Store, process};
use crate::indexes::DUMPS;
use crate::without_keys::{HOUR, leases, park};

const PAGES: &str = "\
SELECT sum(heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read)::bigint FROM pg_statio_user_tables
WHERE relid IN ('inbox_pending'::regclass, 'inbox_events'::regclass)";

/// Autovacuum can invalidate a plan at any time, and planning reads the metapage and the ends of each index.
const PLANNING_PAGES: i64 = 16;

const BATCH: u32 = 10;

#[derive(Debug, Clone, Copy)]
enum Operation {
    Take,
    Renew,
    Release,
    TakeAgain,
    SettleOne,
    SettleBatch,
    Finish,
    ListLanes,
    BlockedKeys,
    EnqueueOne,
    EnqueueBatch,
    Park,
    Claim,
}

const ROUND: [Operation; 13] = [
    Operation::Take,
    Operation::Renew,
    Operation::Release,
    Operation::TakeAgain,
    Operation::SettleOne,
    Operation::SettleBatch,
    Operation::Finish,
    Operation::ListLanes,
    Operation::BlockedKeys,
    Operation::EnqueueOne,
    Operation::EnqueueBatch,
    Operation::Park,
    Operation::Claim,
];

struct Queue {
    database: Database,
    inbox: Inbox<Store>,
    has_keys: bool,
    leases: Vec<inbox_core::Lease>,
    numbers: u32,
}

impl Queue {
    async fn with_empty_statistics(server: &Server, dump: &str, has_keys: bool) -> Self {
        let database = Database::on(&server.url(), 1).await;
        database.run(dump).await;
        let inbox = database.inbox().await;
        for table in ["inbox_pending", "inbox_events"] {
            let empty =
                format!("ALTER TABLE {table} SET (autovacuum_enabled = off); TRUNCATE {table}; ANALYZE {table}");
            database.run(&empty).await;
        }
        Self {
            database,
            inbox,
            has_keys,
            leases: Vec::new(),
            numbers: 0,
        }
    }

    /// Adds due jobs that are a day old, so that settling them also rewrites their records.
    ///
    /// There are few keys, because once per second a dequeue also sweeps up to 1,000 of them. Later
    /// messages are flagged as by `enqueue_batch`, or some dequeue would do that once for each.
    async fn fill(&mut self, count: u32) {
        let (first, has_keys) = (self.numbers, self.has_keys);
        self.numbers += count;
        let fill = format!(
            "WITH jobs AS (
                 INSERT INTO inbox_pending (consumer_group, event_id, state, attempts, token, available_at, created_at,
                     ordering_key, is_behind, is_enqueued)
                 SELECT 'billing', md5(n::text)::uuid, 'waiting', 0, 0, clock_timestamp(),
                     clock_timestamp() - interval '1 day', CASE WHEN {has_keys} THEN (n % 20)::text END,
                     {has_keys} AND n >= {first} + 20, true
                 FROM generate_series({first}, {first} + {count} - 1) AS n RETURNING event_id, created_at)
             INSERT INTO inbox_events (consumer_group, event_id, processed_at) SELECT 'billing', * FROM jobs"
        );
        self.database.run(&fill).await;
    }

    async fn run(&mut self, operation: Operation) {
        let (inbox, first) = (&self.inbox, self.numbers);
        let (store, group) = (inbox.store(), inbox.group());
        self.numbers += BATCH;
        let new = |count| (first..first + count).map(|n| NewMessage::new(n.to_string(), "").unwrap());
        match operation {
            Operation::Take | Operation::TakeAgain => self.leases = leases(inbox, BATCH).await,
            Operation::Renew => assert!(
                !store
                    .renew_batch(group, &self.leases, HOUR)
                    .await
                    .unwrap()
                    .contains(&false)
            ),
            Operation::Release => {
                let updates: Vec<_> = self.leases.iter().copied().map(Update::release).collect();
                assert!(!store.update_batch(group, &updates).await.unwrap().contains(&false));
            }
            Operation::SettleOne | Operation::SettleBatch => {
                let range = if matches!(operation, Operation::SettleOne) {
                    0..1
                } else {
                    1..6
                };
                let mut tx = store.begin().await.unwrap();
                let settled = store.settle_batch(&mut tx, group, &self.leases[range]).await.unwrap();
                assert!(!settled.contains(&None));
                store.commit(tx).await.unwrap();
            }
            Operation::Finish => store.finish_batch(group, &self.leases[6..]).await.unwrap(),
            Operation::ListLanes => assert!(store.lanes(group, None, 10).await.unwrap().is_empty()),
            Operation::BlockedKeys => {
                let mut tx = store.begin().await.unwrap();
                store.blocked_keys(&mut tx, group, &["5".into()]).await.unwrap();
                store.rollback(tx).await.unwrap();
            }
            Operation::EnqueueOne | Operation::EnqueueBatch => {
                let count = if matches!(operation, Operation::EnqueueOne) {
                    1
                } else {
                    BATCH
                };
                let later: Vec<_> = new(count).map(|message| message.delay(HOUR)).collect();
                let mut tx = store.begin().await.unwrap();
                inbox.enqueue_batch(&mut tx, later).await.unwrap();
                store.commit(tx).await.unwrap();
            }
            Operation::Park => park(inbox, first..first + BATCH, None, b"").await,
            Operation::Claim => assert!(process(inbox, &first.to_string()).await.unwrap().may_acknowledge()),
        }
    }

    /// A renewal uses a spare connection if the pool is slow. That connection reports its pages when it closes.
    async fn pages(&self) -> i64 {
        const OTHERS: &str = "SELECT count(*) FROM pg_stat_activity \
            WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()";
        eventually("spare connections close", async || {
            self.database.number(OTHERS).await == 0
        })
        .await;
        self.database.statistic(PAGES).await
    }

    async fn pages_of_a_round(&mut self) -> Vec<i64> {
        let mut pages = Vec::new();
        let mut before = self.pages().await;
        for operation in ROUND {
            self.run(operation).await;
            let after = self.pages().await;
            pages.push(after - before);
            before = after;
        }
        pages
    }
}

async fn check(server: &Server, number: usize, dump: &str, has_keys: bool) {
    let mut queue = Queue::with_empty_statistics(server, dump, has_keys).await;
    // The server keeps a statement's plan from its sixth run on.
    for _ in 0..7 {
        queue.fill(BATCH).await;
        for operation in ROUND {
            queue.run(operation).await;
        }
        queue.database.run("DELETE FROM inbox_pending").await;
    }
    queue.fill(2_000).await;
    let small = queue.pages_of_a_round().await;
    queue.fill(18_000).await;
    let large = queue.pages_of_a_round().await;
    for ((operation, small), large) in ROUND.into_iter().zip(small).zip(large) {
        assert!(
            large < 2 * small.max(PLANNING_PAGES),
            "{operation:?} read {small} and then {large} pages (dump {number}, keys: {has_keys})"
        );
    }
    queue.database.pool.close().await;
}

/// A table keeps the indexes that its release has built, unless a migration replaces them.
#[tokio::test]
async fn no_operation_reads_twice_as_many_pages_of_a_tenfold_table() {
    // A long transaction in any database of a server holds back all its snapshots. The store then computes scan bounds,
    // and those pages would count for whichever operation comes next.
    let servers = DUMPS.map(|_| Server::start());
    let checks = servers.iter().zip(DUMPS).enumerate();
    join_all(checks.map(async |(number, (server, dump))| {
        for has_keys in [false, true] {
            check(server, number, dump, has_keys).await;
        }
    }))
    .await;
}
