//! When surveys read the server's locks, and how long their bounds last.

use std::mem;

use inbox_core::Inbox;
use inbox_test_support::eventually;

use super::{Backup, DELETED, ENTRIES_READ, HANDED_OVER, KEY, message, next, old_snapshot};
use crate::database::Store;
use crate::database::sqlx::Executor;

/// Each survey reads this view once.
const SESSIONS: &str = "pg_stat_activity";
const LOCKS: &str = "pg_locks";

impl Backup {
    /// Begins with one connection that counts its reads of the server's views, and has a role without special privileges.
    async fn watched() -> Self {
        let mut backup = Self::begin(1).await;
        let schema = &backup.database.schema;
        for view in [SESSIONS, LOCKS] {
            let create = format!(
                "CREATE SEQUENCE reads_of_{view};
                 CREATE VIEW {view} AS SELECT * FROM pg_catalog.{view} WHERE (SELECT nextval('reads_of_{view}')) > 0"
            );
            backup.database.run(&create).await;
        }
        let grant = format!(
            "CREATE ROLE application; GRANT ALL ON SCHEMA {schema} TO application;
             GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO application;
             GRANT ALL ON ALL SEQUENCES IN SCHEMA {schema} TO application"
        );
        backup.database.run(&grant).await;

        // For each connection, because the store closes one whose search from the start has timed out.
        let switch = format!("SET ROLE application; SET search_path = {schema}, pg_catalog");
        let options = backup.database.pool.options().clone().after_connect(move |conn, _| {
            let switch = sqlx::raw_sql(sqlx::AssertSqlSafe(switch.clone()));
            Box::pin(async move { conn.execute(switch).await.map(drop) })
        });
        backup.database.pool = options.connect_with(backup.database.options()).await.unwrap();
        backup.inbox = backup.newcomer();
        backup
    }

    async fn reads(&self, view: &str) -> i64 {
        let count = format!("SELECT last_value - 1 + is_called::int FROM reads_of_{view}");
        self.database.number(&count).await
    }

    /// Lets the inbox find nothing until it has made so many surveys.
    async fn idle_for(&self, surveys: i64) {
        let before = self.reads(SESSIONS).await;
        eventually("there are surveys", async || {
            assert_eq!(next(&self.inbox).await, [""; 0]);
            self.reads(SESSIONS).await >= before + surveys
        })
        .await;
    }

    /// Lets a message pass, and returns whether its take had a bound for its key.
    async fn has_bounds(&self) -> bool {
        let before = self.database.statistic(HANDED_OVER).await;
        self.pass(&self.inbox, 1, Some(KEY)).await;
        self.database.statistic(HANDED_OVER).await > before
    }

    /// Returns an inbox on another connection, whose reads are not counted.
    async fn other_process(&self, group: &str) -> Inbox<Store> {
        Inbox::new(Store::new(self.database.observer().await.pool), group).unwrap()
    }
}

#[tokio::test]
async fn idle_group_reads_the_locks_once_beside_a_busy_one() {
    let backup = Backup::watched().await;
    let busy = backup.other_process("shipping").await;
    for _ in 0..10 {
        backup.pass(&busy, 200, None).await;
        backup.idle_for(2).await;
    }
    assert_eq!(backup.reads(LOCKS).await, 1);
}

#[tokio::test]
async fn idle_process_skips_the_rows_that_another_has_deleted() {
    let backup = Backup::watched().await;
    backup.idle_for(3).await;
    let other = backup.other_process("billing").await;
    backup.pass(&other, DELETED, None).await;
    eventually("it reads the locks again", async || {
        backup.idle_for(1).await;
        backup.reads(LOCKS).await > 1
    })
    .await;
    if backup.can_tell_costs().await {
        eventually("an empty take is cheap", async || {
            let before = backup.database.statistic(ENTRIES_READ).await;
            assert_eq!(next(&backup.inbox).await, [""; 0]);
            backup.database.statistic(ENTRIES_READ).await - before < 100
        })
        .await;
    }
    backup.idle_for(5).await;
    assert_eq!(backup.reads(LOCKS).await, 2);
}

#[tokio::test]
async fn server_without_statistics_still_has_its_locks_read() {
    let backup = Backup::watched().await;
    backup.database.run("RESET ROLE; SET track_counts = off").await;
    eventually("it reads the locks again", async || {
        backup.pass(&backup.inbox, 50, None).await;
        backup.reads(LOCKS).await > 1
    })
    .await;
}

#[tokio::test]
async fn bounds_of_an_idle_group_follow_a_clock_that_goes_back() {
    let backup = Backup::watched().await;
    let clock = |ahead| {
        format!(
            "CREATE OR REPLACE FUNCTION statement_timestamp() RETURNS timestamptz LANGUAGE sql
             AS $$SELECT pg_catalog.statement_timestamp() + '{ahead}'$$"
        )
    };
    for ahead in ["1 hour", "0"] {
        backup.database.run(&clock(ahead)).await;
        backup.idle_for(3).await;
    }
    backup.enqueue([message("new", None)]).await;
    backup.take_one("new").await;
}

#[tokio::test]
async fn bounds_last_while_snapshots_overlap_and_end_after_the_last() {
    let mut backup = Backup::watched().await;
    let reports = [
        old_snapshot(&backup.database).await,
        old_snapshot(&backup.database).await,
    ];
    backup.until_bounded(Some(KEY)).await;
    for report in reports {
        mem::replace(&mut backup.snapshot, report).rollback().await.unwrap();
        backup.idle_for(1).await;
        if backup.can_tell_costs().await {
            // Some can include a search from the start. They are too few to make the key busy anew.
            let mut costs = Vec::new();
            for _ in 0..10 {
                costs.push(backup.cost(&backup.inbox, Some(KEY)).await);
            }
            assert!(costs.iter().any(|cost| *cost < DELETED), "{costs:?}");
        }
        assert!(backup.has_bounds().await);
    }
    sqlx::raw_sql("ROLLBACK").execute(&mut *backup.snapshot).await.unwrap();
    eventually("the bounds end", async || !backup.has_bounds().await).await;
}

#[tokio::test]
async fn commit_that_outlasts_a_snapshot_is_found_by_the_next_take_and_in_order() {
    let mut backup = Backup::watched().await;
    backup.until_bounded(Some(KEY)).await;
    let application = backup.database.observer().await;
    let mut tx = application.pool.begin().await.unwrap();
    backup.inbox.enqueue(&mut tx, message("late", Some(KEY))).await.unwrap();
    let report = old_snapshot(&backup.database).await;
    mem::replace(&mut backup.snapshot, report).rollback().await.unwrap();
    let before = backup.reads(LOCKS).await;
    eventually("the bounds have had chances to move on", async || {
        backup.pass(&backup.inbox, 50, Some(KEY)).await;
        backup.reads(LOCKS).await >= before + 2
    })
    .await;
    backup.enqueue([message("later", Some(KEY))]).await;
    tx.commit().await.unwrap();
    backup.finish_in_order(&["late", "later"]).await;
}
