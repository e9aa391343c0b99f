//! A message is found by its primary key, although the server's statistics are those of an empty table.

use inbox_core::{Checkpoints, Inbox, InboxStore, NewMessage, Outcome, Pending, Transactions};
use inbox_test_support::OneMessage;

use crate::database::{Database, Store, id, process};
use crate::without_keys::{HOUR, leases, park};

/// A search in the wrong index returns no more rows than one in the right index, so only its pages show it.
pub(crate) const PAGES_READ: &str =
    "SELECT idx_blks_hit + idx_blks_read FROM pg_statio_user_tables WHERE relid = 'inbox_pending'::regclass";

const MESSAGES: u32 = 50;

/// The index `list` has about 150 pages here.
const PAGES_PER_MESSAGE: u32 = 30;

pub(crate) async fn with_empty_statistics(database: &Database) -> Inbox<Store> {
    let inbox = database.inbox().await;
    park(&inbox, 0..1, None, b"").await;
    database
        .run("ALTER TABLE inbox_pending SET (autovacuum_enabled = off)")
        .await;
    database.run("DELETE FROM inbox_pending; ANALYZE inbox_pending").await;
    inbox
}

#[tokio::test]
async fn sudden_backlog_is_not_searched_for_each_message() {
    let database = Database::new(1).await;
    let inbox = with_empty_statistics(&database).await;
    let (store, group) = (inbox.store(), inbox.group());
    park(&inbox, 1..10_000, None, b"").await;

    for step in ["postpone", "fail", "settle", "finish", "enqueue"] {
        let leases = leases(&inbox, MESSAGES).await;
        // This moves the rows, so that their places do not help.
        database
            .run("UPDATE inbox_pending SET error = '' WHERE state = 'running'")
            .await;
        let before = database.statistic(PAGES_READ).await;
        match step {
            "postpone" => drop(store.postpone_batch(group, &leases, "full", HOUR).await.unwrap()),
            "finish" => store.finish_batch(group, &leases).await.unwrap(),
            "fail" => {
                for lease in leases {
                    assert!(store.fail(&inbox.key(lease.id), lease.token, "no", None).await.unwrap());
                    assert!(inbox.find_pending(lease.id).await.unwrap().is_some());
                }
            }
            "settle" => {
                let mut tx = store.begin().await.unwrap();
                assert!(
                    !store
                        .settle_batch(&mut tx, group, &leases)
                        .await
                        .unwrap()
                        .contains(&None)
                );
                store.commit(tx).await.unwrap();
            }
            _ => {
                let new = (0..MESSAGES).map(|number| NewMessage::new(format!("new-{number}"), "").unwrap());
                let mut tx = store.begin().await.unwrap();
                inbox.enqueue_batch(&mut tx, new.collect::<Vec<_>>()).await.unwrap();
                store.commit(tx).await.unwrap();
            }
        }
        let pages = database.statistic(PAGES_READ).await - before;
        assert!(
            (1..i64::from(PAGES_PER_MESSAGE * MESSAGES)).contains(&pages),
            "{step}: {pages} pages"
        );
    }
}

/// The planner finds it cheap to read a small table, but the server would compare each row with each id.
#[tokio::test]
async fn enqueue_reads_no_other_messages_of_a_short_queue() {
    const ROWS_READ: &str = "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relid = 'inbox_pending'::regclass";
    let database = Database::new(1).await;
    let inbox = with_empty_statistics(&database).await;
    park(&inbox, 1..150, None, b"").await;
    let before = database.statistic(ROWS_READ).await;
    for batch in 0..20 {
        let new = (0..MESSAGES).map(|number| NewMessage::new(format!("{batch} {number}"), "").unwrap());
        let mut tx = database.pool.begin().await.unwrap();
        inbox.enqueue_batch(&mut tx, new.collect::<Vec<_>>()).await.unwrap();
        tx.commit().await.unwrap();
    }
    assert_eq!(database.statistic(ROWS_READ).await, before);
}

/// For a list of ids, PostgreSQL 18 would read all of the index `list` once. So this has a single message, and more others.
#[tokio::test]
async fn sudden_backlog_is_not_searched_to_hand_over_a_key_or_to_renew_a_lease() {
    let database = Database::new(1).await;
    let inbox = with_empty_statistics(&database).await;
    park(&inbox, 1..30_000, Some("customer"), b"").await;
    let (store, group) = (inbox.store(), inbox.group());

    let at_start = database.statistic(PAGES_READ).await;
    let leases = leases(&inbox, 1).await;
    let after_take = database.statistic(PAGES_READ).await;
    assert_eq!(store.renew_batch(group, &leases, HOUR).await.unwrap(), [true]);
    let pages = [after_take - at_start, database.statistic(PAGES_READ).await - after_take];
    assert!(pages.iter().all(|pages| (1..150).contains(pages)), "{pages:?}");
}

#[tokio::test]
async fn plans_for_an_empty_table_of_records_end_when_it_grows() {
    const SCANS: &str = "SELECT sum(seq_scan)::bigint FROM pg_stat_user_tables \
                         WHERE schemaname = current_schema() AND relname LIKE 'inbox_events%'";
    const GROW: &str = "INSERT INTO inbox_events (event_id, consumer_group) \
                        SELECT md5(n::text)::uuid, 'billing' FROM generate_series(1, 20000) n";
    let partitions: &[&str] = &["inbox_events_part_0", "inbox_events_part_1"];
    for (has_answers, tables) in [
        (false, &["inbox_events"][..]),
        (true, &["inbox_events"]),
        (false, partitions),
    ] {
        let database = Database::new(1).await;
        let inbox = database
            .inbox_with(|builder| builder.hash_partitions(tables.len().try_into().unwrap()))
            .await;
        for table in tables {
            database
                .run(&format!("ALTER TABLE {table} SET (autovacuum_enabled = off)"))
                .await;
        }
        let look_up = async |times| {
            for _ in 0..times {
                if has_answers {
                    let mut tx = inbox.store().begin().await.unwrap();
                    inbox
                        .store()
                        .write_answer(&mut tx, &inbox.key(id("a")), b"ok")
                        .await
                        .unwrap();
                    inbox.store().commit(tx).await.unwrap();
                } else {
                    assert!(matches!(process(&inbox, "a").await.unwrap(), Outcome::Duplicate(_)));
                }
            }
            database.statistic(SCANS).await
        };
        for growth in ["first", "second"] {
            database.run("TRUNCATE inbox_events").await;
            assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
            database.run("ANALYZE inbox_events").await;
            let before = database.statistic(SCANS).await;
            assert!(look_up(10).await >= before + 10);
            database.run(GROW).await;
            let after_first = look_up(1).await;
            assert_eq!(look_up(10).await, after_first, "the {growth} growth of {tables:?}");
        }
    }
}

#[tokio::test]
async fn look_that_finds_no_record_notices_that_the_table_has_grown() {
    const ROWS_READ: &str = "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relid = 'inbox_events'::regclass";
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    assert!(process(&inbox, "first").await.unwrap().may_acknowledge());
    database
        .run("ALTER TABLE inbox_events SET (autovacuum_enabled = off); ANALYZE inbox_events")
        .await;
    let look_often = async || {
        for _ in 0..10 {
            let found = inbox.store().may_have_records(inbox.group(), &[id("new")]).await;
            assert!(found.unwrap().is_empty());
        }
    };
    look_often().await;
    let grow = "INSERT INTO inbox_events (consumer_group, event_id) \
                SELECT 'billing', md5(n::text)::uuid FROM generate_series(1, 10000) AS n";
    database.run(grow).await;
    look_often().await;
    let read = database.statistic(ROWS_READ).await;
    assert!(read < 20_000, "{read}");
}
