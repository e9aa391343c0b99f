//! What the steps of a purge cost, by the server's counters.

use std::time::Duration;

use inbox_core::{Purge, Upkeep};

use crate::database::{Database, Server};

const DAY: Duration = Duration::from_hours(24);
const STEP: u32 = 100;

/// Adds old records that are `apart` in time, and gives those whose number `n` meets a condition a pending message.
async fn fill(database: &Database, records: u32, apart: &str, is_pending: &str, state: &str) {
    let sql = format!(
        "INSERT INTO inbox_events (event_id, consumer_group, processed_at)
         SELECT md5(n::text)::uuid, name, date_trunc('minute', now()) - interval '30 days' + n * interval '{apart}'
         FROM generate_series(1, {records}) n, unnest(ARRAY['billing', 'shipping']) name ORDER BY n;
         INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, token, available_at)
         SELECT md5(n::text)::uuid, 'billing', '{state}', 1, 1, now() - interval '30 days'
         FROM generate_series(1, {records}) n WHERE {is_pending}"
    );
    database.run(&sql).await;
}

/// An open snapshot keeps the server from removing deleted records, so each step could pass them again.
#[tokio::test]
async fn purge_reads_each_record_a_few_times_however_many_it_keeps_or_has_deleted() {
    const RECORDS: u32 = 10_000;
    // The snapshot would disturb other tests.
    let server = Server::start();
    for (apart, analyze) in [
        ("10 seconds", ""),
        ("1 millisecond", ""),
        ("1 millisecond", "ANALYZE inbox_events, inbox_pending"),
    ] {
        let database = Database::on(&server.url(), 1).await;
        // Older servers cannot continue within a minute.
        let version = database
            .number("SELECT current_setting('server_version_num')::bigint")
            .await;
        let is_bounded = version >= 140_000 || apart == "10 seconds";
        let inbox = database.inbox().await;
        let manual = "ALTER TABLE inbox_events SET (autovacuum_enabled = off); ALTER TABLE inbox_pending SET (autovacuum_enabled = off)";
        database.run(manual).await;
        fill(&database, RECORDS, apart, "n % 2 = 0", "dead").await;
        database.run(analyze).await;
        let report = database.observer().await;
        report.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;

        let reads = "SELECT (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE schemaname = current_schema)::bigint \
                     + (SELECT sum(seq_tup_read) FROM pg_stat_user_tables \
                        WHERE schemaname = current_schema AND relname <> 'marks')::bigint";
        let blocks = "SELECT (heap_blks_hit + heap_blks_read)::bigint FROM pg_statio_user_tables \
                      WHERE relid = 'inbox_events'::regclass";
        let before = (database.statistic(reads).await, database.number(blocks).await);
        let purge = Purge::older_than(7 * DAY).in_steps_of(STEP.try_into().unwrap());
        assert_eq!(inbox.purge_with(purge, |_| ()).await.unwrap(), u64::from(RECORDS / 2));
        let read = (
            database.statistic(reads).await - before.0,
            database.number(blocks).await - before.1,
        );
        // Steps that each began at the oldest record would read each about 40 times.
        let limit = 12 * i64::from(RECORDS);
        assert!(
            !is_bounded || (read.0 < limit && read.1 < limit),
            "{apart} {analyze}: {read:?} rows and blocks"
        );
        assert_eq!(database.counts().await.0, i64::from(RECORDS + RECORDS / 2));
        report.pool.close().await;
    }
}

#[tokio::test]
async fn step_stops_at_kept_records_only_if_its_caller_follows_cursors() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    fill(&database, 2_000, "10 seconds", "n <= 1900", "dead").await;
    let mut purge = Purge::older_than(7 * DAY)
        .of_group(inbox.group().clone())
        .in_steps_of(STEP.try_into().unwrap());
    purge.follows_cursors = true;
    let stopped = inbox.store().purge(&purge).await.unwrap();
    assert!(
        stopped.removed == 0 && stopped.more && stopped.cursor.is_some(),
        "{stopped:?}"
    );
    purge.follows_cursors = false;
    assert_eq!(inbox.store().purge(&purge).await.unwrap().removed, u64::from(STEP));
}

#[tokio::test]
async fn one_purge_deletes_a_busy_minute_with_many_discarded_messages_from_all_partitions() {
    for partitions in [1, 4] {
        let database = Database::new(1).await;
        let inbox = database.inbox_with(|builder| builder.hash_partitions(partitions)).await;
        fill(&database, 3_000, "1 millisecond", "n % 5 = 0", "discarded").await;
        let purge = Purge::older_than(7 * DAY).in_steps_of(STEP.try_into().unwrap());
        assert_eq!(inbox.purge_with(purge, |_| ()).await.unwrap(), 3_000);
        let others = "SELECT count(*) FROM inbox_events WHERE consumer_group = 'shipping'";
        assert_eq!(database.number(others).await, 3_000);
    }
}

/// Each partition has the same `ctid`s, at which the others have records that must stay.
#[tokio::test]
async fn step_in_a_busy_minute_keeps_its_size_and_skips_locked_records_in_all_partitions() {
    for partitions in [1, 4] {
        let database = Database::new(1).await;
        let inbox = database.inbox_with(|builder| builder.hash_partitions(partitions)).await;
        fill(&database, 3_000, "1 millisecond", "n % 10 = 0", "dead").await;
        let tenth = |rest| format!("SELECT md5(n::text)::uuid FROM generate_series({rest}, 3000, 10) n");
        let rival = database.observer().await;
        let lock = format!(
            "BEGIN; SELECT FROM inbox_events WHERE event_id IN ({}) FOR UPDATE",
            tenth(1)
        );
        rival.run(&lock).await;

        let mut before = 0;
        let purge = Purge::older_than(7 * DAY).in_steps_of(STEP.try_into().unwrap());
        let purged = inbox.purge_with(purge, |progress| {
            assert!(progress.removed - before <= STEP.into(), "{partitions} partitions");
            before = progress.removed;
        });
        assert_eq!(purged.await.unwrap(), 2_400);
        let kept = format!(
            "SELECT count(*) FROM inbox_events WHERE consumer_group = 'shipping' OR event_id IN ({} UNION {})",
            tenth(1),
            tenth(10)
        );
        assert_eq!(database.number(&kept).await, 3_600);
        rival.pool.close().await;
    }
}

/// The table of pending messages is so small that a step reads it whole.
#[tokio::test]
async fn busy_minute_keeps_the_records_of_a_few_dead_letters_only_in_their_group() {
    let database = Database::new(1).await;
    let billing = database.inbox().await;
    fill(&database, 5_000, "1 millisecond", "n % 100 = 0", "dead").await;
    assert_eq!(billing.purge(7 * DAY).await.unwrap(), 4_950);
    let kept = "SELECT count(*) FROM inbox_events JOIN inbox_pending USING (event_id, consumer_group)";
    assert_eq!(database.number(kept).await, 50);
    let shipping = billing.for_group("shipping").unwrap();
    assert_eq!(shipping.purge(7 * DAY).await.unwrap(), 5_000);
}

#[tokio::test]
async fn ages_read_only_the_ends_of_a_busy_minute() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    fill(&database, 10_000, "1 millisecond", "false", "dead").await;
    let reads = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relid = 'inbox_events'::regclass";
    let before = database.statistic(reads).await;
    let ages = inbox.store().record_ages(inbox.group()).await.unwrap();
    let read = database.statistic(reads).await - before;
    assert!((1..5_000).contains(&read), "{read} rows");
    assert!(
        29 * DAY < ages.newest && ages.newest < ages.oldest && ages.oldest < 31 * DAY,
        "{ages:?}"
    );
}
