//! Tables that were moved by logical replication, which copies the rows but not the state of sequences.

use std::time::Duration;

use inbox_core::{Inbox, NewMessage, Transactions, Upkeep};
use inbox_test_support::OneMessage;

use crate::database::{Database, Store, pool};

async fn enqueue(inbox: &Inbox<Store>, names: [&str; 2]) {
    for name in names {
        let mut tx = inbox.store().begin().await.unwrap();
        let message = NewMessage::new(name, "").unwrap().ordering_key("customer");
        let _ = inbox.enqueue(&mut tx, message).await.unwrap();
        inbox.store().commit(tx).await.unwrap();
    }
}

#[tokio::test]
async fn sequence_that_was_left_behind_is_reported_and_repaired() {
    for is_set_up_late in [false, true] {
        let database = Database::new(1).await;
        database.application().await;
        // This role has no privilege on the sequence.
        let options = database.options().username(&database.schema).password(&database.schema);
        let inbox = Inbox::new(Store::new(pool(options, 2).await), "billing").unwrap();
        let store = inbox.store();
        database
            .run("ALTER TABLE inbox_pending ALTER position RESTART WITH 1000")
            .await;
        enqueue(&inbox, ["0", "1"]).await;
        assert_eq!(store.check().await.unwrap().findings(), []);
        database.run("ALTER TABLE inbox_pending ALTER position RESTART").await;

        if is_set_up_late {
            enqueue(&inbox, ["2", "3"]).await;
        }
        let health = store.check().await.unwrap();
        assert!(
            !health.is_healthy() && health.to_string().contains("sequence"),
            "{health}"
        );
        tokio::try_join!(store.setup(), store.setup()).unwrap();
        assert_eq!(store.check().await.unwrap().findings(), []);
        enqueue(&inbox, ["2", "3"]).await;
        enqueue(&inbox, ["4", "5"]).await;

        let mut order = String::new();
        while let Some(taken) = store
            .take(inbox.group(), 1, Duration::from_hours(1))
            .await
            .unwrap()
            .pop()
        {
            order += &taken.message.original_id;
            store
                .finish_batch(inbox.group(), &[taken.message.lease()])
                .await
                .unwrap();
        }
        assert_eq!(order, "012345");
        assert_eq!(database.number("SELECT count(*) FROM inbox_pending").await, 0);
    }
}
