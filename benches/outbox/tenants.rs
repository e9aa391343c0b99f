//! What 100 idle relays cost, each with a schema of its own, on one pool of 10 connections.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use inbox::nats::JetStreamPublisher;
use inbox::postgres::PostgresInbox;
use inbox::postgres::sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use inbox::postgres::sqlx::{self, AssertSqlSafe, PgPool};
use inbox::{Inbox, Outbox};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::setup::Setup;

const TENANTS: u32 = 100;

pub(crate) async fn compare(setup: &Setup) {
    let options: PgConnectOptions = setup.postgres_url.parse().unwrap();
    let pool = PgPoolOptions::new().max_connections(10);
    let pool = pool.connect_with(options.application_name("tenants")).await.unwrap();
    let schemas: Vec<String> = (0..TENANTS).map(|tenant| format!("tenant_{tenant}")).collect();
    let mut inboxes = Vec::new();
    for schema in &schemas {
        let store = PostgresInbox::builder(pool.clone()).schema(schema).build().unwrap();
        let inbox = Inbox::new(store, "billing").unwrap();
        inbox.setup().await.unwrap();
        inboxes.push(inbox);
    }

    let polls = schemas.into_iter().map(|schema| poll_by_hand(pool.clone(), schema));
    let by_hand = idle(setup, polls.collect()).await;
    let relays = inboxes.iter().map(|inbox| {
        let relay = Outbox::new(inbox)
            .unwrap()
            .relay(JetStreamPublisher::new(setup.context.clone()));
        async { relay.run().await.map(drop).unwrap() }
    });
    let relays = idle(setup, relays.collect()).await;
    for (name, (cores, connections)) in [("polls by hand", by_hand), ("idle relays", relays)] {
        let ratio = cores / by_hand.0;
        println!("{name:<24} {cores:>7.3} cores {ratio:>6.2}, {connections} connections");
    }
}

/// The least that a relay without a wake-up does: it looks for a due message twice per second.
async fn poll_by_hand(pool: PgPool, schema: String) {
    let due = format!("SELECT 1 FROM {schema}.inbox_pending WHERE state = 'waiting' AND available_at <= now() LIMIT 1");
    loop {
        sqlx::query(AssertSqlSafe(due.clone())).execute(&pool).await.unwrap();
        sleep(Duration::from_millis(500)).await;
    }
}

/// Returns the cores that this process and its connections' server processes use, and the number of connections.
async fn idle(setup: &Setup, mut tasks: JoinSet<()>) -> (f64, usize) {
    sleep(Duration::from_secs(5)).await;
    let (before, start) = (processor_seconds(setup).await, Instant::now());
    sleep(Duration::from_secs(15)).await;
    let after = processor_seconds(setup).await;
    let used: f64 = after
        .iter()
        .map(|(id, seconds)| seconds - before.get(id).unwrap_or(&0.0))
        .sum();
    let cores = used / start.elapsed().as_secs_f64();
    assert!(tasks.try_join_next().is_none(), "a task has ended");
    tasks.shutdown().await;
    (cores, after.len() - 1)
}

/// Returns the processor time so far, by process id.
async fn processor_seconds(setup: &Setup) -> HashMap<String, f64> {
    const TICKS_PER_SECOND: f64 = 100.0;
    let ids = sqlx::query_scalar("SELECT pid::text FROM pg_stat_activity WHERE application_name = 'tenants'");
    let ids: Vec<String> = ids.fetch_all(&setup.pool).await.unwrap();
    let seconds = |id: String| {
        let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
        // After the name, the twelfth and thirteenth fields are the ticks in the program and in the kernel.
        let ticks = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
        Some((
            id,
            ticks.map(|ticks| ticks.parse::<f64>().unwrap()).sum::<f64>() / TICKS_PER_SECOND,
        ))
    };
    ids.into_iter().chain(["self".into()]).filter_map(seconds).collect()
}
