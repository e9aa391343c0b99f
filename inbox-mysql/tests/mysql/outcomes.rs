//! What the store writes about how a message ended.

use std::time::Duration;

use inbox_core::{Cancellation, Delivery, Inbox, NewMessage, PendingMessage};
use inbox_mysql::MySqlInbox;
use inbox_mysql::sqlx::raw_sql;

use crate::database::{Database, id, pool};
use crate::messages::{park, take, waiting};

/// Enqueues and cancels a job in an application's transactions.
async fn cancel(store: MySqlInbox, name: &str) {
    let inbox = Inbox::new(store, "billing").unwrap();
    let mut tx = inbox.store().pool().begin().await.unwrap();
    let _ = inbox
        .enqueue(&mut tx, NewMessage::new(name, "").unwrap())
        .await
        .unwrap();
    tx.commit().await.unwrap();
    let mut tx = inbox.store().pool().begin().await.unwrap();
    assert_eq!(inbox.cancel(&mut tx, id(name)).await.unwrap(), Cancellation::Cancelled);
    tx.commit().await.unwrap();
    assert!(inbox.find_pending(id(name)).await.unwrap().is_none());
}

#[tokio::test]
async fn cancellation_writes_its_outcome_only_if_the_column_and_the_privilege_exist() {
    const OUTCOMES: &str = "SELECT COUNT(answer) FROM inbox_events WHERE consumer_group = 'billing'";
    let database = Database::new(2).await;
    let store = database.inbox().await.store().clone();
    cancel(store.clone(), "a").await;
    assert_eq!(database.number(OUTCOMES).await, 1);

    let user = database.create_user(&["inbox_pending"]).await;
    let grant = format!("GRANT SELECT, INSERT, DELETE, UPDATE (processed_at) ON inbox_events TO {user}");
    database.run(&grant).await;
    cancel(MySqlInbox::new(pool(database.options().username(&user), 2).await), "b").await;
    assert_eq!(database.number(OUTCOMES).await, 1);

    database.run("ALTER TABLE inbox_events DROP answer").await;
    cancel(store, "c").await;
}

#[tokio::test]
async fn early_commit_adds_possible_effects_to_the_notes() {
    const NOTES: &str = r#"{"source":"orders"}"#;
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    let mut message = waiting("a", "key");
    message.notes = NOTES.into();
    park(&inbox, &[message], Duration::ZERO).await;
    let token = take(&inbox, 1, 1).await[0].token;
    let delivery = Delivery::new(id("a")).with_lease(token);
    let outcome = inbox.process(delivery, async |tx| raw_sql("COMMIT").execute(&mut **tx).await);
    outcome.await.unwrap_err();
    let dead = inbox.find_pending(id("a")).await.unwrap().unwrap();
    assert!(dead.may_have_effects(), "{dead:?}");
    assert_eq!(dead.notes, [NOTES, PendingMessage::EFFECTS_NOTE].concat());
}
