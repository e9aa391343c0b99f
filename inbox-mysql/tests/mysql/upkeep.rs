//! Setup, checks, counting and purging.

use std::time::Duration;

use inbox_core::{Acquired, ErrorKind, Inbox, Pending, PendingState, Purge, Transactions, Upkeep};
use inbox_mysql::{MySqlInbox, sqlx};
use inbox_test_servers::MySql;
use inbox_test_support::OneMessage;

use crate::database::{Database, assert_nothing_to_fix, id, pool, process};
use crate::sql::assert_table_is_unsuitable;

const DAY: Duration = Duration::from_hours(24);

#[tokio::test]
async fn user_without_privileges_gets_the_sql_to_run() {
    let database = Database::new(1).await;
    let name = &database.name;
    let user = &database.create_user(&["effects"]).await;
    let restricted = MySqlInbox::new(pool(database.options().username(user), 1).await);
    let error = restricted.setup().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    let message = error.to_string();
    let (_, sql) = message.split_once(":\n").unwrap();
    assert_eq!(sql, restricted.setup_sql());
    database.run(sql).await;

    let health = restricted.check().await.unwrap();
    assert!(
        !health.is_healthy() && health.to_string().contains("grant SELECT"),
        "{health}"
    );
    database
        .run(&format!("GRANT SELECT, INSERT, UPDATE, DELETE ON {name}.* TO {user}"))
        .await;
    restricted.setup().await.unwrap();
    assert_nothing_to_fix(&restricted.check().await.unwrap());
}

#[tokio::test]
async fn unsuitable_tables_are_reported() {
    for (table, expected) in [
        (
            "CREATE TABLE inbox_events (event_id BINARY(16) PRIMARY KEY)",
            "setup_sql",
        ),
        (
            "CREATE TABLE inbox_events (event_id BINARY(16), consumer_group VARBINARY(255), processed_at DATETIME(6), \
             fingerprint BINARY(16), PRIMARY KEY (event_id, consumer_group)) ENGINE = MyISAM",
            "ENGINE = InnoDB",
        ),
        (
            "CREATE TABLE inbox_events (event_id BINARY(16), consumer_group VARBINARY(255), fingerprint BINARY(16), \
             processed_at DATETIME(6), KEY (event_id, consumer_group))",
            "duplicates",
        ),
    ] {
        assert_table_is_unsuitable(table, expected).await;
    }
}

#[tokio::test]
async fn check_reports_settings_and_tables_that_lose_changes() {
    let server = MySql::start();
    let database = Database::on(&server.url(), 1).await;
    let inbox = database.inbox().await;
    assert_nothing_to_fix(&inbox.store().check().await.unwrap());
    database
        .run("SET GLOBAL innodb_flush_log_at_trx_commit = 2; CREATE TABLE old (id INT) ENGINE = MyISAM")
        .await;
    let health = inbox.store().check().await.unwrap();
    let text = health.to_string();
    assert!(
        !health.is_healthy() && text.contains("innodb_flush_log_at_trx_commit"),
        "{text}"
    );
    assert!(text.contains("`old`"), "{text}");
    database.run("SET SESSION TRANSACTION READ ONLY").await;
    let health = inbox.store().check().await.unwrap().to_string();
    assert!(health.contains("READ ONLY"), "{health}");
}

/// Inserts records that are as old as `age`, and older by a second each.
async fn fill(database: &Database, group: &str, records: u32, age: &str) {
    let sql = format!(
        "INSERT INTO inbox_events (event_id, consumer_group, processed_at) \
         WITH RECURSIVE numbers AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM numbers WHERE n < {records}) \
         SELECT UNHEX(LEFT(SHA2(CONCAT('{group}{age}', n), 256), 32)), '{group}', \
                UTC_TIMESTAMP(6) - INTERVAL {age} - INTERVAL n SECOND FROM numbers"
    );
    database.run(&sql).await;
}

#[tokio::test]
async fn settings_of_the_session_do_not_matter() {
    let database = Database::new(1).await;
    let options = database.options().timezone("+08:00".to_owned()).found_rows(false);
    let pool = pool(options, 1).await;
    let modes = "SET SESSION sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES'";
    sqlx::raw_sql(modes).execute(&pool).await.unwrap();
    let inbox = Inbox::new(MySqlInbox::new(pool), "billing").unwrap();
    inbox.setup().await.unwrap();
    for _ in 0..2 {
        assert!(process(&inbox, "a").await.unwrap().may_acknowledge());
    }
    assert_eq!(database.counts().await, (1, 1));
    let record = inbox.find(id("a")).await.unwrap().unwrap();
    let age = record.processed_at.unwrap().elapsed().unwrap_or_default();
    assert!(age < DAY / 24, "{age:?}");
}

#[tokio::test]
async fn groups_and_records_are_counted() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    assert!(inbox.store().groups().await.unwrap().is_empty());
    assert_eq!(inbox.store().count_records(inbox.group()).await.unwrap().total, 0);
    fill(&database, "billing", 900, "0 DAY").await;
    fill(&database, "billing", 10, "2 DAY").await;
    fill(&database, "shipping", 5, "0 DAY").await;
    let groups = inbox.store().groups().await.unwrap();
    assert_eq!(
        groups.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["billing", "shipping"]
    );
    let counts = inbox.store().count_records(inbox.group()).await.unwrap();
    assert_eq!((counts.total, counts.is_estimate), (910, false));
    assert_eq!(counts.per_minute.iter().sum::<u64>(), 900, "{counts:?}");
    assert!(counts.per_minute[1..14].iter().all(|count| *count == 60), "{counts:?}");
    let oldest = counts.oldest.unwrap().elapsed().unwrap();
    assert!(oldest > 2 * DAY && oldest < 3 * DAY, "{oldest:?}");
}

#[tokio::test]
async fn invalid_groups_of_other_programs_are_ignored() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    fill(&database, "", 1, "0 DAY").await;
    fill(&database, "billing", 1, "0 DAY").await;
    assert_eq!(inbox.store().groups().await.unwrap(), [inbox.group().clone()]);
}

#[tokio::test]
async fn purges_do_not_wait_for_consumers() {
    let database = Database::new(3).await;
    let inbox = database.inbox().await;
    let store = inbox.store();
    let key = inbox.key(id("a"));
    let Acquired::Leased(lease) = store.acquire(&key, DAY).await.unwrap() else {
        panic!("not leased");
    };
    let mut tx = store.begin().await.unwrap();
    assert_eq!(
        store.settle(&mut tx, &key, lease.token).await.unwrap(),
        Some(PendingState::Leased)
    );
    fill(&database, "billing", 1, "8 DAY").await;
    assert_eq!(inbox.purge(7 * DAY).await.unwrap(), 1);
}

/// All records have the same time, as those of a batch do. The first 2,000 have dead letters, and 250 were discarded.
#[tokio::test]
async fn steps_of_a_purge_read_neither_kept_nor_deleted_records_again() {
    let (database, _turn) = Database::alone().await;
    let inbox = database.inbox().await;
    let rows = "INSERT INTO inbox_events (event_id, consumer_group, processed_at) \
                WITH RECURSIVE numbers AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM numbers WHERE n < 60) \
                SELECT UNHEX(LPAD(HEX(a.n * 100 + b.n), 32, '0')), 'billing', '2020-01-01' \
                FROM numbers a CROSS JOIN numbers b; \
                INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, token) \
                SELECT event_id, consumer_group, 'dead', 1, 0 FROM inbox_events ORDER BY event_id LIMIT 2000; \
                UPDATE inbox_pending SET state = 'discarded', available_at = '2020-01-02' ORDER BY event_id LIMIT 250";
    database.run(rows).await;
    let purge = Purge::older_than(DAY).of_group(inbox.group().clone());
    let mut purge = purge.in_steps_of(100.try_into().unwrap());
    purge.follows_cursors = true;
    let (mut removed, mut costs) = (0, Vec::new());
    loop {
        let before = database.rows_read().await;
        let step = inbox.store().purge(&purge).await.unwrap();
        costs.push(database.rows_read().await - before);
        (removed, purge.cursor) = (removed + step.removed, step.cursor);
        if !step.more {
            break;
        }
    }
    assert_eq!((removed, database.counts().await.0), (1_850, 1_750));
    // Reading the kept records again would cost each of 16 steps 1,750 rows. MySQL also counts reads of its dictionary.
    assert!(costs.iter().filter(|rows| **rows >= 1_200).count() <= 3, "{costs:?}");

    // A caller that ignores the cursors also gets past the dead letters.
    fill(&database, "billing", 1, "8 DAY").await;
    purge.follows_cursors = false;
    assert_eq!(inbox.store().purge(&purge).await.unwrap().removed, 1);
}

#[tokio::test]
async fn many_records_are_estimated() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let fill = "INSERT INTO inbox_events (event_id, consumer_group, processed_at) \
                WITH RECURSIVE numbers AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM numbers WHERE n < 450) \
                SELECT UNHEX(LPAD(HEX(a.n * 1000 + b.n), 32, '0')), 'billing', UTC_TIMESTAMP(6) - INTERVAL a.n SECOND \
                FROM numbers a CROSS JOIN numbers b";
    let started = std::time::Instant::now();
    database.run(fill).await;
    let counts = inbox.store().count_records(inbox.group()).await.unwrap();
    assert!(counts.is_estimate && counts.total >= 200_000, "{counts:?}");
    // The records age while a slow server inserts them, and the latest minutes then have none.
    let empty_minutes = usize::try_from((started.elapsed().as_secs() + 1) / 60).unwrap();
    let mut minutes = counts.per_minute.iter().skip(empty_minutes);
    assert!(minutes.all(|count| *count > 0), "{counts:?}");
}

#[tokio::test]
async fn purges_skip_locked_records_and_each_other() {
    let database = Database::new(5).await;
    let inbox = database.inbox().await;
    fill(&database, "billing", 900, "8 DAY").await;
    fill(&database, "shipping", 900, "8 DAY").await;
    let mut tx = database.pool.begin().await.unwrap();
    let lock = "SELECT event_id FROM inbox_events WHERE consumer_group = 'billing' LIMIT 10 FOR UPDATE";
    sqlx::raw_sql(lock).execute(&mut *tx).await.unwrap();
    let purges: Vec<_> = (0..4)
        .map(|_| {
            let (store, purge) = (inbox.store().clone(), Purge::older_than(7 * DAY));
            tokio::spawn(async move {
                let (mut removed, purge) = (0, purge.in_steps_of(100.try_into().unwrap()));
                loop {
                    let step = store.purge(&purge).await.unwrap();
                    removed += step.removed;
                    if !step.more {
                        return removed;
                    }
                }
            })
        })
        .collect();
    let mut removed = 0;
    for purge in purges {
        removed += purge.await.unwrap();
    }
    assert_eq!(removed, 1_790);
}

#[tokio::test]
async fn check_names_a_buffer_pool_that_the_records_have_outgrown() {
    let server = MySql::start_with("innodb_buffer_pool_size = 8M");
    let database = Database::on(&server.url(), 1).await;
    let inbox = database.inbox().await;
    assert_nothing_to_fix(&inbox.store().check().await.unwrap());
    fill(&database, "billing", 900, "1 DAY").await;
    database
        .run("UPDATE inbox_events SET answer = REPEAT('a', 15000); ANALYZE TABLE inbox_events")
        .await;
    let health = inbox.store().check().await.unwrap();
    assert!(health.is_healthy(), "{health}");
    assert!(health.to_string().contains("innodb_buffer_pool_size"), "{health}");
}
