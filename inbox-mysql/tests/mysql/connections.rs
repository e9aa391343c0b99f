//! The connections that stores need besides their caller's.

use inbox_core::{Enqueued, Inbox, NewMessage};
use inbox_test_support::OneMessage;

use crate::database::{Database, Store, id, pool};
use crate::messages::HOUR;

#[tokio::test]
async fn stores_on_one_pool_share_its_spare_connections() {
    let database = Database::new(1).await;
    let (observer, mut inboxes) = (database.observer().await, Vec::new());
    for _ in 0..8 {
        inboxes.push(database.inbox().await);
    }
    let _handler = database.pool.begin().await.unwrap();
    for inbox in &inboxes {
        assert!(!inbox.store().renew(&inbox.key(id("a")), 1, HOUR).await.unwrap());
    }
    let others = "SELECT COUNT(*) FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()";
    let connections = observer.number(others).await;
    assert!((2..=4).contains(&connections), "{connections}");
}

#[tokio::test]
async fn first_enqueue_needs_only_the_callers_connection() {
    let database = Database::new(1).await;
    database.inbox().await;
    let user = database.create_user(&["inbox_events", "inbox_pending"]).await;
    database
        .run(&format!("ALTER USER {user} WITH MAX_USER_CONNECTIONS 1"))
        .await;
    let pool = pool(database.options().username(&user), 1).await;
    let inbox = Inbox::new(Store::new(pool.clone()), "mails").unwrap();
    let mut tx = pool.begin().await.unwrap();
    let enqueued = inbox.enqueue(&mut tx, NewMessage::new("a", "").unwrap()).await;
    assert_eq!(enqueued.unwrap(), Enqueued::New);
}
