//! Revokes each privilege that the store needs, before a consumer starts and while it runs.

use std::sync::LazyLock;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{BoxError, Checkpoints, ErrorKind, Inbox, Upkeep};
use inbox_mongodb::MongoInbox;
use inbox_mongodb::mongodb::bson::{Document, doc};
use inbox_test_servers::{MongoDb, unique_name};
use inbox_test_support::OutageGauge;

use crate::consumer::PAUSE;
use crate::migration::load_released;
use crate::place::{HOUR, HasRun, Place, TIMEOUT, WAIT, assert_says, open, process, run_during, write_effect};

static SERVER: LazyLock<MongoDb> = LazyLock::new(MongoDb::with_users);

const ACTIONS: [&str; 5] = ["find", "insert", "update", "remove", "listIndexes"];

/// A user with the privileges that the guide lists, and a database of its own.
struct User {
    place: Place,
    url: String,
}

impl User {
    async fn new() -> Self {
        let name = unique_name();
        let user = Self {
            place: Place::at(SERVER.url(&name)).await,
            url: format!("mongodb://app:secret@{}/{name}", SERVER.address()),
        };
        user.run(doc! { "createRole": "app", "privileges": [], "roles": [] })
            .await;
        user.run(doc! { "createUser": "app", "pwd": "secret", "roles": ["app"] })
            .await;
        for collection in ["effects", "inbox_events", "inbox_pending", "inbox_checkpoints"] {
            user.change("grantPrivilegesToRole", collection, &ACTIONS).await;
        }
        user.change("grantPrivilegesToRole", "", &["listCollections"]).await;
        user
    }

    async fn run(&self, command: Document) {
        self.place.database.run_command(command).await.unwrap();
    }

    async fn change(&self, command: &str, collection: &str, actions: &[&str]) {
        let resource = doc! { "db": self.place.database.name(), "collection": collection };
        self.run(doc! { command: "app", "privileges": [{ "resource": resource, "actions": actions }] })
            .await;
    }

    async fn inbox(&self, group: &str) -> Inbox<MongoInbox> {
        Inbox::new(MongoInbox::new(open(&self.url).await), group).unwrap()
    }
}

fn consume(
    broker: &MemoryBroker,
    inbox: &Inbox<MongoInbox>,
) -> impl Future<Output = inbox_core::Result<impl std::fmt::Debug>> {
    let consumer = Consumer::new(broker.clone(), inbox.clone()).backoff(PAUSE, PAUSE);
    consumer.batch(2).poll_interval(5 * PAUSE).run(async |tx, message| {
        if message.original_id.ends_with("retried") && message.attempt == 1 {
            return Err::<(), BoxError>("the first attempt fails".into());
        }
        Ok(write_effect(tx, &message.original_id).await?)
    })
}

#[tokio::test]
async fn consumer_stops_with_the_cause_or_waits_for_the_repair() {
    let user = User::new().await;
    user.place.inbox().await;
    let mut effects = 0;
    for (collection, action) in ["inbox_events", "inbox_pending"]
        .into_iter()
        .flat_map(|name| ACTIONS.map(|action| (name, action)))
    {
        let case = format!("{action} on {collection}");
        let (inbox, broker) = (user.inbox(&case).await, MemoryBroker::with_ack_deadline(HOUR));
        let revoke = async || user.change("revokePrivilegesFromRole", collection, &[action]).await;
        let grant = async || user.change("grantPrivilegesToRole", collection, &[action]).await;
        let publish = |round: &str| {
            for name in ["plain", "retried"] {
                broker.publish("orders", &format!("{round} {name}"), "");
            }
        };
        let has_effects = async |count| user.place.counts().await.1 == count;

        revoke().await;
        let health = inbox.store().check().await.unwrap();
        assert!(!health.is_healthy(), "{case}");
        assert_says(health, &[action, collection, "grant"]);
        publish("before");
        let stopped = tokio::time::timeout(TIMEOUT, Box::pin(consume(&broker, &inbox))).await;
        let error = stopped.unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Denied, "{case}: {error:#}");
        assert_says(error, &[collection]);
        grant().await;
        assert_eq!(inbox.store().check().await.unwrap().findings(), [], "{case}");

        let gauge = OutageGauge::default();
        let work = async {
            WAIT.eventually(&case, async || has_effects(effects + 2).await).await;
            revoke().await;
            publish("during");
            // Some privileges are not needed for these messages.
            WAIT.eventually(&case, async || gauge.is_up() || has_effects(effects + 4).await)
                .await;
            grant().await;
            WAIT.eventually(&case, async || has_effects(effects + 4).await && !gauge.is_up())
                .await;
        };
        run_during(gauge.clone().record(consume(&broker, &inbox)), work).await;
        assert_eq!(inbox.count_pending().await.unwrap().dead, 0, "{case}");
        effects += 4;
    }
}

#[tokio::test]
async fn migration_succeeds_without_the_privilege_to_drop_indexes() {
    let user = User::new().await;
    load_released(&user.place).await;
    user.change("grantPrivilegesToRole", "inbox_pending", &["createIndex"])
        .await;
    let inbox = user.inbox("billing").await;
    inbox.setup().await.unwrap();
    assert!(process(&inbox, "a").await.unwrap().has_run());
    let health = inbox.store().check().await.unwrap();
    assert!(health.is_healthy(), "{health}");
    assert_says(health, &["by_time", "dropIndex"]);

    user.change("grantPrivilegesToRole", "inbox_pending", &["dropIndex"])
        .await;
    inbox.setup().await.unwrap();
    assert_eq!(inbox.store().check().await.unwrap().findings(), []);
}

#[tokio::test]
async fn setup_needs_its_privilege_only_once_and_checkpoints_are_optional() {
    let user = User::new().await;
    let inbox = user.inbox("billing").await;
    let error = inbox.setup().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied);
    assert_says(error, &["createIndex on", &inbox.store().setup_script()]);
    user.place.inbox().await;
    inbox.setup().await.unwrap();

    for (collection, action) in [("inbox_checkpoints", "find"), ("", "listCollections")] {
        user.change("revokePrivilegesFromRole", collection, &[action]).await;
        let read = inbox.store().read_checkpoints(inbox.group(), "").await;
        assert_eq!(read.unwrap_err().kind(), ErrorKind::Denied);
        let health = inbox.store().check().await.unwrap();
        assert!(health.is_healthy(), "{health}");
        assert_says(health, &[action, "without checkpoints"]);
        assert!(process(&inbox, action).await.unwrap().has_run());
        user.change("grantPrivilegesToRole", collection, &[action]).await;
    }
}
