//! The servers that tests share, and [`Place`], a new database on one of them.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use inbox_core::{Inbox, MessageId, Outcome, Result};
use inbox_mongodb::mongodb::bson::{Document, doc};
use inbox_mongodb::mongodb::{self, Client, Collection, Database};
use inbox_mongodb::{MongoInbox, MongoTx};
use inbox_test_servers::{MongoDb, MongoDbCluster, MongoDbReplicaSet, unique_name};
use inbox_test_support::Wait;

pub(crate) static SINGLE: LazyLock<MongoDb> = LazyLock::new(MongoDb::start);
pub(crate) static REPLICA_SET: LazyLock<MongoDbReplicaSet> = LazyLock::new(MongoDbReplicaSet::start);
pub(crate) static CLUSTER: LazyLock<MongoDbCluster> = LazyLock::new(MongoDbCluster::start);

pub(crate) const HOUR: Duration = Duration::from_secs(3_600);
/// Longer than any step takes on a slow machine, and shorter than the lifetime of a transaction.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(45);
pub(crate) const WAIT: Wait = Wait::seconds(TIMEOUT.as_secs()).every_millis(20).strict();

pub(crate) struct Place {
    pub(crate) url: String,
    pub(crate) database: Database,
    /// A primary or a router, for the proxy of the laws.
    pub(crate) writer: Option<SocketAddr>,
}

impl Place {
    pub(crate) async fn at(url: String) -> Self {
        let database = open(&url).await;
        database.create_collection("effects").await.unwrap();
        Self {
            url,
            database,
            writer: None,
        }
    }

    pub(crate) async fn new() -> Self {
        Self::at(SINGLE.url(&unique_name())).await
    }

    pub(crate) async fn in_replica_set() -> Self {
        let mut place = Self::at(REPLICA_SET.url(&unique_name())).await;
        place.writer = Some(REPLICA_SET.addresses()[REPLICA_SET.primary()].parse().unwrap());
        place
    }

    /// The records are on both shards.
    pub(crate) async fn in_cluster() -> Self {
        let mut place = Self::at(CLUSTER.url(&unique_name())).await;
        place.writer = Some(CLUSTER.router_addresses()[0].parse().unwrap());
        place.shard("inbox_events", doc! { "_id.id": "hashed" }).await.unwrap();
        place
    }

    pub(crate) async fn admin(&self, command: Document) -> mongodb::error::Result<Document> {
        self.database.client().database("admin").run_command(command).await
    }

    pub(crate) async fn shard(&self, collection: &str, key: Document) -> mongodb::error::Result<Document> {
        let namespace = self.collection(collection).namespace().to_string();
        self.admin(doc! { "shardCollection": namespace, "key": key }).await
    }

    pub(crate) fn collection(&self, name: &str) -> Collection<Document> {
        self.database.collection(name)
    }

    pub(crate) fn store(&self) -> MongoInbox {
        let builder = MongoInbox::builder(self.database.clone());
        builder.longest_wait(TIMEOUT).build().unwrap()
    }

    pub(crate) async fn inbox(&self) -> Inbox<MongoInbox> {
        let inbox = Inbox::new(self.store(), "billing").unwrap();
        inbox.setup().await.unwrap();
        inbox
    }

    /// Counts the records and the effects.
    pub(crate) async fn counts(&self) -> (u64, u64) {
        let count = async |name| self.collection(name).count_documents(doc! {}).await.unwrap();
        (count("inbox_events").await, count("effects").await)
    }
}

/// Opens a database with a new client.
pub(crate) async fn open(url: &str) -> Database {
    Client::with_uri_str(url).await.unwrap().default_database().unwrap()
}

pub(crate) fn id(name: &str) -> MessageId {
    MessageId::new(name).unwrap()
}

pub(crate) async fn write_effect(tx: &mut MongoTx, name: &str) -> mongodb::error::Result<()> {
    tx.collection("effects")
        .insert_one(doc! { "name": name })
        .await
        .map(drop)
}

pub(crate) async fn process(inbox: &Inbox<MongoInbox>, name: &str) -> Result<Outcome<()>> {
    inbox.process(id(name), async |tx| write_effect(tx, name).await).await
}

/// Makes the server fail its next commands of one kind.
pub(crate) async fn fail(place: &Place, command: &str, times: i32, mut how: Document) {
    how.insert("failCommands", vec![command]);
    let fail = doc! { "configureFailPoint": "failCommand", "mode": { "times": times }, "data": how };
    place.admin(fail).await.unwrap();
}

pub(crate) async fn open_transactions(place: &Place) -> i64 {
    let status = place.admin(doc! { "serverStatus": 1 }).await.unwrap();
    status
        .get_document("transactions")
        .unwrap()
        .get_i64("currentOpen")
        .unwrap()
}

pub(crate) async fn run_during(consumer: impl Future<Output: Debug>, work: impl Future<Output = ()>) {
    tokio::select! {
        ended = Box::pin(consumer) => panic!("the consumer has ended: {ended:?}"),
        () = Box::pin(work) => {}
    }
}

#[track_caller]
pub(crate) fn assert_says(text: impl std::fmt::Display, words: &[&str]) {
    let text = format!("{text:#}");
    assert!(
        words.iter().all(|word| text.contains(word)),
        "not all of {words:?} in: {text}"
    );
}

pub(crate) trait HasRun {
    fn has_run(&self) -> bool;
}

impl<T> HasRun for Outcome<T> {
    fn has_run(&self) -> bool {
        matches!(self, Self::Processed(_))
    }
}
