//! Consumers on different nodes of a Galera cluster.

use std::collections::HashSet;
use std::sync::LazyLock;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use inbox_core::{
    Acquired, BoxError, Checkpoints, ClaimIn, Delivery, EnqueueIn, Enqueued, ErrorKind, Inbox, Outcome, Pending,
    Result, Risk, Transactions, Upkeep,
};
use inbox_mysql::{MySqlInbox, sqlx};
use inbox_test_servers::{Galera, Stop};
use inbox_test_support::{OneMessage, eventually};
use sqlx::{AssertSqlSafe, MySqlPool, raw_sql};

use super::node::{Node, column, effects, id, process, run};
use crate::messages::{HOUR, park, take, waiting, work};
use crate::place::Place;

static CLUSTER: LazyLock<Galera> = LazyLock::new(Galera::start);

mod conformance {
    inbox_conformance::laws!(super::Place::on(&super::CLUSTER.urls()).await);
}

/// Returns an inbox on each node. All of them set up the tables at once.
async fn nodes(cluster: &Galera) -> Vec<Node> {
    let connect = |node| Inbox::new(MySqlInbox::new(MySqlPool::connect_lazy_with(node)), "billing").unwrap();
    let nodes: Vec<Node> = Place::on(&cluster.urls())
        .await
        .nodes
        .into_iter()
        .map(connect)
        .collect();
    try_join_all(nodes.iter().map(Node::setup)).await.unwrap();
    nodes
}

fn names(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{number:04}")).collect()
}

#[tokio::test]
async fn same_messages_on_all_nodes_have_one_effect_and_no_error() {
    let (nodes, names) = (nodes(&CLUSTER).await, names(500));
    for name in &names {
        let outcomes = try_join_all(nodes.iter().map(|node| process(node, name)))
            .await
            .unwrap();
        let processed = outcomes.iter().filter(|outcome| **outcome == Outcome::Processed(()));
        assert_eq!(processed.count(), 1, "{name}: {outcomes:?}");
    }
    assert_eq!(effects(&nodes[0]).await, names);
}

#[tokio::test]
async fn handler_that_another_node_overtakes_gets_a_duplicate() {
    let nodes = nodes(&CLUSTER).await;
    for name in ["notices", "does not notice"] {
        let outcome = nodes[0].process(id(name), async |tx| {
            assert_eq!(process(&nodes[1], name).await.unwrap(), Outcome::Processed(()));
            assert!(nodes[0].find(id(name)).await.unwrap().is_some());
            if name == "notices" {
                raw_sql("SELECT * FROM effects").execute(&mut **tx).await?;
            }
            Ok::<_, sqlx::Error>(())
        });
        let outcome = Box::pin(outcome).await;
        assert!(matches!(outcome, Ok(Outcome::Duplicate(_))), "{name}: {outcome:?}");
    }
}

/// Lets all nodes run `transaction` for the same names at once. At most one of them may say that it has stored a name.
async fn race(nodes: &[Node], rounds: usize, transaction: impl AsyncFn(&Node, &str) -> Result<bool, BoxError>) {
    let lanes = names(8).into_iter().map(async |lane| {
        let mut has_stored = false;
        for round in names(rounds) {
            let name = format!("{lane}-{round}");
            let answers = join_all(nodes.iter().map(|node| transaction(node, &name))).await;
            let stored = answers.iter().filter(|answer| matches!(answer, Ok(true))).count();
            assert!(stored <= 1, "{name}: {answers:?}");
            has_stored |= stored == 1;
        }
        has_stored
    });
    assert!(join_all(lanes).await.contains(&true));
}

/// A node reports an abort at the end of a request, but forgets it if a statement with autocommit runs before that.
#[tokio::test]
async fn commit_that_another_node_aborts_is_not_reported_as_a_success() {
    race(&nodes(&CLUSTER).await, 100, async |node, name| {
        let (store, mut message) = (node.store(), waiting(name, name));
        message.ordering_key = None;
        let mut tx = store.begin().await?;
        let enqueued = store.enqueue(&mut tx, &message, HOUR).await?;
        store.commit(tx).await?;
        Ok(enqueued == Enqueued::New)
    })
    .await;
}

/// After an abort, the other statements of the same request would run with autocommit.
#[tokio::test]
async fn callers_transaction_that_another_node_aborts_stores_no_record() {
    let nodes = nodes(&CLUSTER).await;
    assert_eq!(process(&nodes[0], "old").await.unwrap(), Outcome::Processed(()));
    race(&nodes, 40, async |node, name| {
        // The duplicate makes the store insert the records one by one.
        let others = names(20).into_iter().map(|number| format!("{name}-{number}"));
        let batch: Vec<String> = [name.to_owned(), "old".to_owned()].into_iter().chain(others).collect();
        let deliveries: Vec<Delivery> = batch.iter().map(|name| id(name).into()).collect();
        let mut tx = node.store().pool().begin().await?;
        let claims = node.store().claim_batch_in(&mut tx, node.group(), &deliveries).await?;
        let new = batch.iter().zip(&claims).filter(|(_, claim)| claim.is_new());
        let effects: Vec<String> = new.map(|(name, _)| format!("('{name}')")).collect();
        if effects.is_empty() {
            return Ok(false);
        }
        let insert = format!("INSERT INTO effects (id) VALUES {}", effects.join(", "));
        Ok(raw_sql(AssertSqlSafe(insert)).execute(&mut *tx).await.is_ok() && tx.commit().await.is_ok())
    })
    .await;
    let effects = effects(&nodes[0]).await;
    let records = column(&nodes[0], "SELECT HEX(event_id) FROM inbox_events").await;
    assert_eq!(effects.iter().collect::<HashSet<_>>().len(), effects.len());
    assert_eq!(records.len(), effects.len());
}

#[tokio::test]
async fn callers_transaction_that_another_node_aborts_enqueues_nothing() {
    let nodes = nodes(&CLUSTER).await;
    race(&nodes, 40, async |node, name| {
        let mut tx = node.store().pool().begin().await?;
        node.store().enqueue_in(&mut tx, &waiting(name, name), HOUR).await?;
        if std::ptr::eq(node, &raw const nodes[0]) {
            return Ok(tx.commit().await.is_ok());
        }
        for number in names(3) {
            let message = waiting(&format!("{name}-{number}"), "rolled back");
            node.store().enqueue_in(&mut tx, &message, HOUR).await?;
        }
        Ok(false)
    })
    .await;
    let stored = "SELECT payload FROM inbox_pending WHERE ordering_key = 'rolled back'";
    assert_eq!(column(&nodes[0], stored).await, [""; 0]);
}

#[tokio::test]
async fn one_node_gets_each_lease() {
    let nodes = nodes(&CLUSTER).await;
    for name in names(50) {
        let key = nodes[0].key(id(&name));
        let answers = try_join_all(nodes.iter().map(|node| node.store().acquire(&key, HOUR)))
            .await
            .unwrap();
        let leases = answers.iter().filter(|answer| matches!(answer, Acquired::Leased(_)));
        assert_eq!(leases.count(), 1, "{answers:?}");
    }
}

#[tokio::test]
async fn messages_that_all_nodes_park_and_take_run_once_and_in_order() {
    let (nodes, names) = (nodes(&CLUSTER).await, names(90));
    for (names, node) in names.chunks(5).zip(nodes.iter().cycle()) {
        let messages: Vec<_> = names.iter().map(|name| waiting(name, "key")).collect();
        park(node, &messages, Duration::ZERO).await;
    }
    eventually("all are processed", async || {
        join_all(nodes.iter().map(|node| work(node, 10, 3))).await;
        effects(&nodes[0]).await.len() >= names.len()
    })
    .await;
    assert_eq!(effects(&nodes[0]).await, names);
}

/// Another node does not see the lock of the transaction that has settled the message.
#[tokio::test]
async fn holder_of_an_expired_lease_cannot_commit_after_another_node_has_taken_it() {
    let nodes = nodes(&CLUSTER).await;
    let (store, message) = (nodes[0].store(), waiting("a", "key"));
    park(&nodes[0], std::slice::from_ref(&message), Duration::ZERO).await;
    let token = store.take(&message.group, 1, Duration::ZERO).await.unwrap()[0]
        .message
        .token;
    let mut tx = store.begin().await.unwrap();
    assert!(store.settle(&mut tx, &message.key(), token).await.unwrap().is_some());
    assert_eq!(take(&nodes[1], 1, 1).await.len(), 1);
    assert!(store.commit(tx).await.unwrap_err().is_retryable());
    let again = nodes[0].process(Delivery::new(id("a")).with_lease(token), async |_| {
        Ok::<_, sqlx::Error>(())
    });
    assert!(!again.await.unwrap().may_acknowledge());
}

#[tokio::test]
async fn node_can_crash_and_check_reports_what_is_unsafe() {
    let mut cluster = Galera::start();
    let nodes = nodes(&cluster).await;
    let health = nodes[0].store().check().await.unwrap();
    assert!(health.findings().is_empty(), "{health}");
    assert_eq!(process(&nodes[2], "a").await.unwrap(), Outcome::Processed(()));
    let timeline = async |node: &Node| node.store().read_checkpoints(node.group(), "").await.unwrap().timeline;
    let whole = timeline(&nodes[0]).await;
    assert_eq!(
        [timeline(&nodes[1]).await, timeline(&nodes[2]).await],
        [whole.as_str(); 2]
    );
    cluster.stop(2, Stop::Immediate);
    eventually("the others continue", async || match process(&nodes[0], "b").await {
        Err(error) if error.is_retryable() => false,
        outcome => outcome.unwrap().may_acknowledge(),
    })
    .await;
    assert!(matches!(process(&nodes[0], "a").await, Ok(Outcome::Duplicate(_))));
    assert_eq!(effects(&nodes[1]).await, ["a", "b"]);
    assert_ne!(timeline(&nodes[0]).await, whole);

    run(&nodes[0], "SET GLOBAL wsrep_provider_options = 'pc.ignore_sb=true'").await;
    run(&nodes[0], "SET GLOBAL wsrep_auto_increment_control = OFF").await;
    let health = nodes[0].store().check().await.unwrap();
    assert!(!health.is_healthy());
    for expected in ["pc.ignore_sb", "wsrep_auto_increment_control", "at least three nodes"] {
        assert!(health.to_string().contains(expected), "{health}");
    }
    assert_eq!(nodes[0].setup().await.unwrap_err().kind(), ErrorKind::UnsafeServer);
    let accepting = MySqlInbox::builder(nodes[0].store().pool().clone()).accept_risk(Risk::SplitBrain);
    let accepting = Inbox::new(accepting.build().unwrap(), "billing").unwrap();
    accepting.setup().await.unwrap();
    run(&nodes[1], "SET GLOBAL wsrep_reject_queries = ALL").await;
    assert!(nodes[1].probe().await.unwrap_err().is_retryable());
}
