//! A primary whose commits wait for a replica.

use std::time::Duration;

use inbox_core::{
    Acquired, Checkpoints, ErrorKind, Inbox, InboxStore, Outcome, Pending, PendingState, RetryPolicy, Transactions,
    Upkeep,
};
use inbox_mysql::{MySqlInbox, sqlx};
use inbox_test_servers::{MySql, Stop};
use inbox_test_support::{OneMessage, eventually};
use sqlx::MySqlPool;

use super::node::{Node, column, effects, id, process, run};
use crate::messages::{HOUR, park, take, waiting};

/// Each server ignores the options of the other one, because they are `loose`. MariaDB has no such plugins.
const OPTIONS: &str = "
relay_log = relay
plugin_load_add = semisync_source.so
plugin_load_add = semisync_replica.so
loose_rpl_semi_sync_source_timeout = 4294967295
loose_rpl_semi_sync_master_timeout = 4294967295
loose_rpl_semi_sync_master_wait_point = AFTER_SYNC";

const WAITING_COMMITS: &str = "SELECT id FROM information_schema.processlist WHERE state LIKE 'Waiting for semi%'";

struct Pair {
    servers: [MySql; 2],
    primary: Node,
    replica: Node,
    /// The server's word for a primary.
    source: &'static str,
}

fn connect(server: &MySql) -> Node {
    let builder = MySqlInbox::builder(MySqlPool::connect_lazy(&server.url()).unwrap());
    let store = builder.longest_wait(Duration::from_secs(2)).build().unwrap();
    Inbox::new(store, "billing").unwrap().with_retry(RetryPolicy::never())
}

impl Pair {
    async fn start() -> Self {
        let waits = "loose_rpl_semi_sync_source_enabled = ON\nloose_rpl_semi_sync_master_enabled = ON";
        let confirms = "loose_rpl_semi_sync_replica_enabled = ON\nloose_rpl_semi_sync_slave_enabled = ON";
        let servers = [
            MySql::start_with(&format!("{OPTIONS}\nserver_id = 1\n{waits}")),
            MySql::start_with(&format!("{OPTIONS}\nserver_id = 2\n{confirms}")),
        ];
        let [primary, replica] = servers.each_ref().map(connect);
        let is_mariadb = column(&primary, "SELECT VERSION()").await[0].contains("MariaDB");
        let (change, source) = if is_mariadb {
            ("CHANGE", "master")
        } else {
            ("CHANGE REPLICATION", "source")
        };
        let port = servers[0].port();
        let address = format!("{source}_host = '127.0.0.1', {source}_port = {port}, {source}_user = 'root'");
        run(&replica, &format!("{change} {source} TO {address}; START REPLICA")).await;
        run(
            &primary,
            "CREATE TABLE effects (number SERIAL PRIMARY KEY, id VARCHAR(64))",
        )
        .await;
        primary.setup().await.unwrap();
        Self {
            servers,
            primary,
            replica,
            source,
        }
    }

    async fn kill_waiting_commit(&self) {
        self.until_a_commit_waits().await;
        let connection = column(&self.primary, WAITING_COMMITS).await.remove(0);
        run(&self.primary, &format!("KILL QUERY {connection}")).await;
    }

    async fn until_a_commit_waits(&self) {
        eventually("a commit waits", async || {
            !column(&self.primary, WAITING_COMMITS).await.is_empty()
        })
        .await;
    }
}

#[tokio::test]
async fn record_that_no_replica_has_is_not_a_duplicate() {
    let mut pair = Pair::start().await;
    let checkpoints = pair
        .primary
        .store()
        .read_checkpoints(pair.primary.group(), "")
        .await
        .unwrap();
    run(&pair.replica, "STOP REPLICA").await;
    tokio::select! {
        outcome = process(&pair.primary, "a") => panic!("{outcome:?}"),
        () = pair.until_a_commit_waits() => {}
    }
    pair.servers[0].stop(Stop::Immediate);
    pair.servers[0].start_again();
    let (primary, key) = (&pair.primary, pair.primary.key(id("a")));
    assert_eq!(effects(primary).await, ["a"], "the recovery has committed");

    let mut own = primary.store().pool().begin().await.unwrap();
    for error in [
        process(primary, "a").await.unwrap_err(),
        primary.try_claim(&mut own, id("a")).await.unwrap_err(),
        primary
            .try_claim_batch(&mut own, &[id("a").into(), id("b").into()])
            .await
            .unwrap_err(),
        primary.store().acquire(&key, HOUR).await.unwrap_err(),
        primary.store().ready().await.unwrap_err(),
        primary.store().find_answer(&key).await.unwrap_err(),
    ] {
        assert!(error.is_retryable(), "{error}");
    }
    own.rollback().await.unwrap();
    let commits = "SELECT id FROM information_schema.processlist WHERE info LIKE 'COMMIT%'";
    assert_eq!(
        column(primary, commits).await.len(),
        1,
        "attempts leave no further connections behind"
    );

    run(&pair.replica, "START REPLICA").await;
    eventually("it is a duplicate", async || {
        matches!(process(primary, "a").await, Ok(Outcome::Duplicate(_)))
    })
    .await;
    assert_eq!(column(primary, "SELECT COUNT(*) FROM inbox_events").await, ["1"]);
    pair.servers[0].stop(Stop::Immediate);
    eventually("the replica has it", async || {
        matches!(pair.replica.find(id("a")).await, Ok(Some(_)))
    })
    .await;
    assert_eq!(effects(&pair.replica).await, ["a"]);
    let (promoted, group) = (pair.replica.store(), pair.replica.group());
    let swapped = promoted.swap_checkpoint(group, checkpoints.swap("a", Some("{}")));
    assert!(!swapped.await.unwrap(), "a failover changes the timeline");
}

#[tokio::test]
async fn commit_whose_wait_is_killed_is_not_acknowledged() {
    let pair = Pair::start().await;
    run(&pair.replica, "STOP REPLICA").await;
    let (outcome, ()) = tokio::join!(process(&pair.primary, "a"), pair.kill_waiting_commit());
    assert_eq!(outcome.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
}

#[tokio::test]
async fn lease_that_no_replica_has_confirmed_costs_no_attempt() {
    let pair = Pair::start().await;
    let inbox = &pair.primary;
    let take_one = || inbox.store().take(inbox.group(), 1, HOUR);
    let states = async || {
        let taken = inbox.store().take(inbox.group(), 10, HOUR).await.unwrap();
        assert!(taken.iter().all(|pending| pending.message.attempt == 0));
        taken.iter().map(|pending| pending.state).collect::<Vec<_>>()
    };
    let resume = async || {
        run(&pair.replica, "START REPLICA").await;
        eventually("no commit waits", async || {
            column(inbox, WAITING_COMMITS).await.is_empty()
        })
        .await;
    };

    // A consumer cancels a take that waits for too long.
    park(inbox, &[waiting("a", "a"), waiting("b", "b")], Duration::ZERO).await;
    run(&pair.replica, "STOP REPLICA").await;
    tokio::select! {
        taken = take_one() => panic!("{taken:?}"),
        () = pair.until_a_commit_waits() => {}
    }
    let next = tokio::time::timeout(Duration::from_secs(30), take_one()).await;
    assert!(next.expect("no further commit waits").unwrap_err().is_retryable());
    resume().await;
    assert_eq!(states().await, [PendingState::Waiting; 2]);

    let key = inbox.key(id("leased"));
    run(&pair.replica, "STOP REPLICA").await;
    tokio::select! {
        acquired = inbox.store().acquire(&key, HOUR) => panic!("{acquired:?}"),
        () = pair.until_a_commit_waits() => {}
    }
    resume().await;
    let acquired = inbox.store().acquire(&key, HOUR).await.unwrap();
    assert!(matches!(acquired, Acquired::Leased(lease) if lease.attempt == 1));

    park(inbox, &[waiting("c", "c")], Duration::ZERO).await;
    run(&pair.replica, "STOP REPLICA").await;
    let (taken, ()) = tokio::join!(take_one(), pair.kill_waiting_commit());
    assert_eq!(taken.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    resume().await;
    assert_eq!(states().await, [PendingState::Waiting]);

    // Another process is faster, and its handler holds nothing up.
    park(inbox, &[waiting("d", "d")], Duration::ZERO).await;
    run(&pair.replica, "STOP REPLICA").await;
    let expiring = inbox.store().take(inbox.group(), 1, Duration::ZERO);
    tokio::join!(expiring, pair.kill_waiting_commit()).0.unwrap_err();
    resume().await;
    let other = connect(&pair.servers[0]);
    let later = take(&other, 1, 1).await[0].token;
    let mut tx = other.store().begin().await.unwrap();
    other.store().settle(&mut tx, &other.key(id("d")), later).await.unwrap();
    assert!(states().await.is_empty());
}

#[tokio::test]
async fn check_reports_commits_that_do_not_wait() {
    let pair = Pair::start().await;
    let health = async || pair.primary.store().check().await.unwrap().to_string();
    assert_eq!(health().await, "healthy");
    for (setting, expected) in [
        ("timeout = 10000", "after 10000 ms"),
        ("wait_point = AFTER_COMMIT", "to AFTER_SYNC"),
        ("enabled = OFF", "commits do not wait"),
    ] {
        run(
            &pair.primary,
            &format!("SET GLOBAL rpl_semi_sync_{}_{setting}", pair.source),
        )
        .await;
        let health = health().await;
        assert!(health.contains(expected), "{health}");
    }
}
