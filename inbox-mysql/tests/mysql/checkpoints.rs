//! The table of checkpoints in older databases, its privileges, and the timeline.

use std::time::Duration;

use inbox_core::{Checkpoints, ErrorKind, Inbox, Outcome};
use inbox_test_servers::Stop;

use crate::database::{Database, Server, Store, assert_nothing_to_fix, id, pool, process};

async fn assert_works_without_checkpoints(inbox: &Inbox<Store>, kind: ErrorKind, remedy: &str) {
    let error = inbox.store().read_checkpoints(inbox.group(), "").await.unwrap_err();
    assert!(error.kind() == kind && error.to_string().contains(remedy), "{error}");
    let health = inbox.check().await.unwrap();
    assert!(health.is_healthy() && health.to_string().contains(remedy), "{health}");
    assert_eq!(process(inbox, "new").await.unwrap(), Outcome::Processed(()));
    assert!(inbox.forget(id("new")).await.unwrap());
    inbox.purge(Duration::from_hours(1)).await.unwrap();
}

#[tokio::test]
async fn database_and_user_of_09cf252_work_without_checkpoints_until_they_get_them() {
    let database = Database::new(1).await;
    database.run(include_str!("../fixtures/09cf252.sql")).await;
    let user = database
        .create_user(&["effects", "inbox_events", "inbox_pending"])
        .await;
    let root = Inbox::new(Store::new(database.pool.clone()), "billing").unwrap();
    let restricted = Store::new(pool(database.options().username(&user), 1).await);
    let restricted = Inbox::new(restricted, "billing").unwrap();
    let grant = "DELETE on `inbox_checkpoints`";

    assert_eq!(restricted.setup().await.unwrap_err().kind(), ErrorKind::Denied);
    root.setup().await.unwrap();
    database.run("DROP TABLE inbox_checkpoints").await;
    restricted.setup().await.unwrap();
    assert_works_without_checkpoints(&restricted, ErrorKind::Denied, grant).await;
    assert_works_without_checkpoints(&root, ErrorKind::Schema, "call `setup`").await;
    let connection = database.number("SELECT CONNECTION_ID()").await;
    assert!(root.checkpoints().await.unwrap().is_empty());
    assert_eq!(database.number("SELECT CONNECTION_ID()").await, connection);

    root.setup().await.unwrap();
    assert_nothing_to_fix(&root.check().await.unwrap());
    assert_works_without_checkpoints(&restricted, ErrorKind::Denied, grant).await;
    for privilege in ["SELECT", "INSERT", "UPDATE", "DELETE"] {
        let health = restricted.check().await.unwrap();
        assert!(
            health.is_healthy() && health.to_string().contains(&format!("{privilege} command")),
            "{health}"
        );
        database
            .run(&format!("GRANT {privilege} ON inbox_checkpoints TO {user}"))
            .await;
    }
    assert_nothing_to_fix(&restricted.check().await.unwrap());
    let rows = root.store().read_checkpoints(root.group(), "").await.unwrap();
    let swapped = restricted
        .store()
        .swap_checkpoint(root.group(), rows.swap("a", Some("{}")));
    assert!(swapped.await.unwrap());
}

#[tokio::test]
async fn timeline_changes_with_a_restored_dump_and_with_a_crash() {
    let mut server = Server::start();
    let database = Database::on(&server.url(), 1).await;
    let inbox = database.inbox().await;
    let (store, group) = (inbox.store(), inbox.group());
    let first = store.read_checkpoints(group, "").await.unwrap();
    // The times in a timeline are whole seconds.
    database.run("DO SLEEP(1.1); SET time_zone = '+08:00'").await;
    assert_eq!(
        store.read_checkpoints(group, "").await.unwrap().timeline,
        first.timeline
    );

    database
        .run(&format!("DROP TABLE inbox_events; {}", store.setup_sql()))
        .await;
    assert!(!store.swap_checkpoint(group, first.swap("a", Some("{}"))).await.unwrap());
    let restored = store.read_checkpoints(group, "").await.unwrap();

    server.stop(Stop::Immediate);
    server.start_again();
    assert!(
        !store
            .swap_checkpoint(group, restored.swap("a", Some("{}")))
            .await
            .unwrap()
    );
    let restarted = store.read_checkpoints(group, "").await.unwrap();
    assert!(restarted.rows.is_empty());
    assert!(
        store
            .swap_checkpoint(group, restarted.swap("a", Some("{}")))
            .await
            .unwrap()
    );
}

#[tokio::test]
async fn old_messages_without_a_record_need_no_claim() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    assert!(process(&inbox, "b").await.unwrap().may_acknowledge());
    let ids = ["a", "b", "c"].map(id);
    assert_eq!(
        inbox.store().may_have_records(inbox.group(), &ids).await.unwrap(),
        [id("b")]
    );
}
