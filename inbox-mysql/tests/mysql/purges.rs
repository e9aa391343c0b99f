//! Full pages of old records, which MariaDB deletes as ranges.

use inbox_core::{Inbox, Purge, Upkeep};
use inbox_mysql::MySqlInbox;
use inbox_mysql::sqlx::{AssertSqlSafe, raw_sql};
use inbox_test_support::eventually;

use crate::database::{Database, Server};
use crate::messages::HOUR;

/// Inserts old records whose ids count from 0. Each hundred has one time, as a batch does.
async fn fill(database: &Database, hundreds: u32) {
    let sql = format!(
        "INSERT INTO inbox_events (event_id, consumer_group, processed_at) \
         WITH RECURSIVE numbers AS (SELECT 0 AS n UNION ALL SELECT n + 1 FROM numbers WHERE n < 99) \
         SELECT UNHEX(LPAD(HEX(a.n * 100 + b.n), 32, '0')), 'billing', '2020-01-01' + INTERVAL a.n SECOND \
         FROM numbers a CROSS JOIN numbers b WHERE a.n < {hundreds}"
    );
    database.run(&sql).await;
}

fn is_record(number: u32) -> String {
    format!("event_id = x'{number:032x}' AND consumer_group = 'billing'")
}

fn in_steps_of(inbox: &Inbox<MySqlInbox>, step: u32) -> Purge {
    let purge = Purge::older_than(HOUR).of_group(inbox.group().clone());
    purge.in_steps_of(step.try_into().unwrap())
}

#[tokio::test]
async fn full_page_costs_few_reads_per_record() {
    const STEP: u32 = 2_050;
    let (database, _turn) = Database::alone().await;
    let inbox = database.inbox().await;
    fill(&database, 70).await;
    // A range reads each record three times, and its pending message twice. A list is itself a table.
    let most_reads = if database.is_mariadb().await {
        5 * STEP + 500
    } else {
        9 * STEP
    };
    let mut purge = in_steps_of(&inbox, STEP);
    for _ in 0..3 {
        let before = database.rows_read().await;
        let step = inbox.store().purge(&purge).await.unwrap();
        let reads = database.rows_read().await - before;
        assert_eq!(step.removed, u64::from(STEP));
        assert!(reads < u64::from(most_reads), "{reads} reads");
        purge.cursor = step.cursor;
    }
    assert_eq!(database.number("SELECT @@innodb_lock_wait_timeout > 0").await, 1);
}

#[tokio::test]
async fn locked_record_is_skipped_wherever_it_is_in_its_page() {
    let strict = Server::start_with("innodb_rollback_on_timeout = ON");
    let [usual, with_xa] = Database::both(3).await;
    for database in [usual, with_xa, Database::on(&strict.url(), 3).await] {
        database.inbox().await;
        let patient = MySqlInbox::builder(database.pool.clone()).longest_wait(HOUR);
        let inbox = Inbox::new(patient.build().unwrap(), "billing").unwrap();
        fill(&database, 4).await;
        let mut rival = database.pool.begin().await.unwrap();
        for number in [0, 150, 299] {
            let lock = format!("SELECT 1 FROM inbox_events WHERE {} FOR UPDATE", is_record(number));
            raw_sql(AssertSqlSafe(lock)).execute(&mut *rival).await.unwrap();
        }
        let purge = inbox.purge_with(in_steps_of(&inbox, 100), |_| ());
        let removed = tokio::time::timeout(HOUR / 30, purge)
            .await
            .expect("it waits for a lock");
        assert_eq!((removed.unwrap(), database.counts().await.0), (397, 3));
    }
}

/// Runs a step over the records 0 to 100 except 50, and commits `change` after the step has read them. Returns how many it
/// has deleted, or `None` on MySQL, which locks them all first.
async fn step_during(change: &str) -> Option<u64> {
    let database = Database::new(4).await;
    if !database.is_mariadb().await {
        inbox_test_servers::skip("MySQL deletes no ranges");
        return None;
    }
    let inbox = database.inbox().await;
    fill(&database, 2).await;
    let hold_up_deletes = format!(
        "DELETE FROM inbox_events WHERE {}; CREATE TRIGGER hold_up BEFORE DELETE ON inbox_events FOR EACH ROW \
         DO GET_LOCK(DATABASE(), 600), RELEASE_LOCK(DATABASE())",
        is_record(50)
    );
    database.run(&hold_up_deletes).await;
    let barrier = database.observer().await;
    barrier.run("DO GET_LOCK(DATABASE(), 0)").await;
    let interfere = async {
        let waiting =
            "SELECT COUNT(*) FROM information_schema.processlist WHERE db = DATABASE() AND state = 'User lock'";
        eventually("the purge deletes", async || database.number(waiting).await > 0).await;
        database.run(change).await;
        barrier.run("DO RELEASE_LOCK(DATABASE())").await;
    };
    let purge = in_steps_of(&inbox, 100);
    let (step, ()) = tokio::join!(inbox.store().purge(&purge), interfere);
    Some(step.unwrap().removed)
}

#[tokio::test]
async fn range_keeps_records_that_have_just_become_young_or_pending() {
    for number in [70, 100] {
        let renew = format!(
            "UPDATE inbox_events SET processed_at = UTC_TIMESTAMP() WHERE {}",
            is_record(number)
        );
        let park = format!(
            "INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, token) \
             VALUES (x'{number:032x}', 'billing', 'dead', 1, 0)"
        );
        for change in [renew, park] {
            let Some(removed) = step_during(&change).await else {
                return;
            };
            assert_eq!(removed, 99, "{change}");
        }
    }
}

#[tokio::test]
async fn late_commit_does_not_enlarge_a_step() {
    let insert = format!(
        "INSERT INTO inbox_events (event_id, consumer_group, processed_at) VALUES (x'{:032x}', 'billing', '2020-01-01')",
        50
    );
    let Some(removed) = step_during(&insert).await else {
        return;
    };
    assert_eq!(removed, 100);
}
