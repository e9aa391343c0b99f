//! Handwritten relays, with two workers and batches of 250 like the library's. They have no headers, ordering keys,
//! time limits or dead letters.

use std::time::{Duration, Instant};

use inbox::postgres::sqlx;
use inbox::uuid::Uuid;

use crate::setup::{Event, Setup};

/// Leases a batch of the library's table, publishes it outside any transaction, and deletes it.
pub(crate) async fn with_leases(setup: &Setup) -> Duration {
    const TAKE: &str = "
        UPDATE inbox_pending SET state = 'running', available_at = now() + interval '30 s'
        WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM inbox_pending
            WHERE consumer_group COLLATE \"POSIX\" = 'billing-outbox' AND state COLLATE \"POSIX\" = 'waiting'
                AND NOT is_behind AND available_at <= now()
            ORDER BY available_at LIMIT 250 FOR UPDATE SKIP LOCKED))
        RETURNING message_id, subject, payload";
    const SETTLE: &str = "DELETE FROM inbox_pending WHERE consumer_group = 'billing-outbox' AND event_id = ANY ($1)";
    let worker = async || {
        let mut conn = setup.pool.acquire().await.unwrap().detach();
        sqlx::query("SET enable_seqscan = off")
            .execute(&mut conn)
            .await
            .unwrap();
        loop {
            let events: Vec<Event> = sqlx::query_as(TAKE).fetch_all(&mut conn).await.unwrap();
            if events.is_empty() {
                return;
            }
            let ids: Vec<Uuid> = events.iter().map(|(id, ..)| id.parse().unwrap()).collect();
            setup.publish(events).await;
            sqlx::query(SETTLE).bind(ids).execute(&mut conn).await.unwrap();
        }
    };
    let start = Instant::now();
    tokio::join!(worker(), worker());
    start.elapsed()
}

/// The least that a relay can do: it has a table with one index, and keeps a transaction open while it publishes.
pub(crate) async fn with_bare_table(setup: &Setup) -> Duration {
    const CREATE: &str = "
        DROP TABLE IF EXISTS bare;
        CREATE TABLE bare AS SELECT position, message_id, subject, payload FROM inbox_pending;
        ALTER TABLE bare ADD PRIMARY KEY (position); ANALYZE bare";
    const TAKE: &str = "
        DELETE FROM bare
        WHERE position = ANY (ARRAY(SELECT position FROM bare ORDER BY position LIMIT 250 FOR UPDATE SKIP LOCKED))
        RETURNING message_id, subject, payload";
    setup.run(CREATE).await;
    let worker = async || loop {
        let mut tx = setup.pool.begin().await.unwrap();
        let events: Vec<Event> = sqlx::query_as(TAKE).fetch_all(&mut *tx).await.unwrap();
        if events.is_empty() {
            return;
        }
        setup.publish(events).await;
        tx.commit().await.unwrap();
    };
    let start = Instant::now();
    tokio::join!(worker(), worker());
    start.elapsed()
}
