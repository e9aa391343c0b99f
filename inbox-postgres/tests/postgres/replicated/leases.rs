//! No publish or step begins for a message that the standby does not have.

use std::process::Command;
use std::time::Duration;

use inbox_core::store::Due;
use inbox_core::{
    Acquired, ErrorKind, Inbox, Message, NewMessage, Pending, PendingMessage, PendingState, Result, Transactions,
};
use inbox_postgres::PostgresInbox;
use inbox_test_support::OneMessage;
use sqlx::{PgPool, query_scalar};

use super::failover::{ROLES, WAIT, connect, id, start};
use crate::support::driver::{Driver, Sqlx, for_each_driver};

const LEASE: Duration = Duration::from_hours(1);

/// Returns the previous states of the messages that it has got.
async fn take<D: Driver>(inbox: &Inbox<PostgresInbox<D>>) -> Result<Vec<PendingState>> {
    let taken = inbox.store().take(inbox.group(), 10, LEASE).await?;
    Ok(taken.iter().map(|pending| pending.state).collect())
}

/// Commits a message as if its wait for the standby had been cancelled.
async fn enqueue_locally<D: Driver>(inbox: &Inbox<PostgresInbox<D>>, pool: &PgPool, message: NewMessage) {
    let mut tx = pool
        .begin_with("BEGIN; SET LOCAL synchronous_commit = local")
        .await
        .unwrap();
    inbox.enqueue(&mut tx, message).await.unwrap();
    tx.commit().await.unwrap();
}

async fn assert_nothing_is_leased<D: Driver>(inbox: &Inbox<PostgresInbox<D>>) {
    let key = inbox.key(id());
    let (taken, acquired) = tokio::join!(take(inbox), inbox.store().acquire(&key, LEASE));
    for error in [taken.unwrap_err(), acquired.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.to_string().contains("standbys"), "{error}");
    }
}

async fn assert_first_attempts<D: Driver>(inbox: &Inbox<PostgresInbox<D>>, messages: usize) {
    assert_eq!(take(inbox).await.unwrap(), vec![PendingState::Waiting; messages]);
    let acquired = inbox.store().acquire(&inbox.key(id()), LEASE).await.unwrap();
    assert!(
        matches!(acquired, Acquired::Leased(lease) if lease.attempt == 1),
        "{acquired:?}"
    );
}

#[tokio::test]
async fn missing_standby_stops_each_kind_of_take_and_costs_no_attempt() {
    let mut servers = start().await;
    let pool = PgPool::connect(&servers.url()).await.unwrap();
    for role in ROLES {
        let inbox = connect::<Sqlx>(&servers.url(), role).await;
        servers.stop_standby();
        // After this, the next message wakes an idle consumer.
        assert!(take(&inbox).await.unwrap().is_empty());
        enqueue_locally(&inbox, &pool, NewMessage::new("plain", "").unwrap()).await;
        assert_nothing_is_leased(&inbox).await;
        enqueue_locally(&inbox, &pool, NewMessage::new("keyed", "").unwrap().ordering_key("a")).await;
        assert_nothing_is_leased(&inbox).await;
        servers.start_standby();
        assert_first_attempts(&inbox, 2).await;
        sqlx::raw_sql("TRUNCATE inbox_events, inbox_pending")
            .execute(&pool)
            .await
            .unwrap();
    }
}

/// Freezes a process of the test's own server until it is dropped.
struct Frozen(i32);

impl Frozen {
    fn signal(&self, name: &str) {
        let kill = format!("kill -{name} {}", self.0);
        assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success());
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.signal("CONT");
    }
}

async fn failed_confirmation_costs_no_attempt<D: Driver>() {
    let servers = start().await;
    let pool = PgPool::connect(&servers.url()).await.unwrap();
    let inbox = connect::<D>(&servers.url(), "observant").await;
    let sender = query_scalar("SELECT pid FROM pg_stat_replication").fetch_one(&pool);
    let sender = Frozen(sender.await.unwrap());
    sender.signal("STOP");
    enqueue_locally(&inbox, &pool, NewMessage::new("event", "").unwrap()).await;
    assert_nothing_is_leased(&inbox).await;
    drop(sender);
    assert_first_attempts(&inbox, 1).await;
}

for_each_driver!(failed_confirmation_costs_no_attempt);

#[tokio::test]
async fn commit_that_only_sets_or_cancels_a_timer_is_confirmed() {
    let mut servers = start().await;
    let inbox = connect::<Sqlx>(&servers.url(), "observant").await;
    let message = Message::new(id(), "");
    let timer = PendingMessage::new(inbox.group().clone(), message, PendingState::Waiting);
    servers.stop_standby();
    for new in [Some((&timer, Due::After(LEASE))), None] {
        let mut tx = inbox.store().begin().await.unwrap();
        inbox.store().replace(&mut tx, &timer.key(), new).await.unwrap();
        let cancel = WAIT.until("a commit waits", || servers.cancel_waiting_commits() > 0);
        let error = tokio::join!(inbox.store().commit(tx), cancel).0.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
    }
}
