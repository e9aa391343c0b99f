//! Runs the conformance suite.

use std::net::SocketAddr;
use std::time::Duration;

use inbox_conformance::{Fixture, Law, async_trait};
use inbox_core::{ConsumerGroup, Error, ErrorKind, Key, MessageId, Result};
use inbox_mongodb::mongodb::bson::{Bson, doc};
use inbox_mongodb::{MongoInbox, MongoTx, mongodb};

use crate::place::{Place, TIMEOUT, open, write_effect};

mod replica_set {
    inbox_conformance::laws!(crate::place::Place::in_replica_set().await);
}

mod cluster {
    inbox_conformance::laws!(crate::place::Place::in_cluster().await);
}

/// The laws run a transaction again if its error is retryable.
fn of_driver(store: &MongoInbox, error: mongodb::error::Error) -> Error {
    let kind = inbox_core::Transactions::classify(store, &error).unwrap_or(ErrorKind::Store);
    Error::new(kind, "the fixture has failed").with_source(error)
}

#[async_trait]
impl Fixture for Place {
    type Store = MongoInbox;

    async fn connect(&self) -> Result<MongoInbox> {
        MongoInbox::builder(open(&self.url).await).longest_wait(TIMEOUT).build()
    }

    fn server_address(&self) -> Option<SocketAddr> {
        self.writer
    }

    async fn connect_through(&self, proxy: SocketAddr) -> Result<MongoInbox> {
        let url = format!("mongodb://{proxy}/{}?directConnection=true", self.database.name());
        MongoInbox::builder(open(&url).await).longest_wait(TIMEOUT).build()
    }

    async fn connect_named(&self, name: &str) -> Option<Result<MongoInbox>> {
        Some(MongoInbox::builder(self.database.clone()).collection(name).build())
    }

    async fn write_effect(&self, store: &MongoInbox, tx: &mut MongoTx, name: &str) -> Result<()> {
        write_effect(tx, name).await.map_err(|error| of_driver(store, error))
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        let effects = self.collection("effects");
        Ok(effects.count_documents(doc! { "name": name }).await.unwrap())
    }

    fn cannot(&self, law: Law) -> Option<String> {
        (law == Law::Clock).then(|| "the server's clock cannot be set".into())
    }

    fn promises(&self, law: Law) -> bool {
        law != Law::Listen
    }

    fn isolation_levels(&self) -> Vec<String> {
        vec!["snapshot".into()]
    }

    async fn fail_statement(&self, _: &MongoInbox, tx: &mut MongoTx) -> Result<bool> {
        // The server rejects an array as an id.
        Ok(tx.collection("effects").insert_one(doc! { "_id": [1] }).await.is_err())
    }

    /// Loads the data of the first release that supported MongoDB.
    async fn make_older(&self) -> Result<Option<Key>> {
        for line in include_str!("../fixtures/6abc485.ndjson").lines() {
            let command = Bson::try_from(serde_json::from_str::<serde_json::Value>(line).unwrap()).unwrap();
            let command = command.as_document().unwrap().clone();
            // The other commands create their collection if necessary, and a cluster already has a sharded one.
            if !command.contains_key("create") {
                self.database.run_command(command).await.unwrap();
            }
        }
        let record = self
            .collection("inbox_events")
            .find_one(doc! {})
            .await
            .unwrap()
            .unwrap();
        let key = record.get_document("_id").unwrap();
        let Some(Bson::Binary(id)) = key.get("id") else {
            panic!("no id in {record}")
        };
        let id = MessageId::new(id.to_uuid().unwrap().to_string())?;
        Ok(Some(Key::new(ConsumerGroup::new(key.get_str("group").unwrap())?, id)))
    }

    async fn end_in_handler(&self, _: &MongoInbox, tx: &mut MongoTx) -> Result<bool> {
        tx.session().await.unwrap().commit_transaction().await.unwrap();
        Ok(true)
    }

    /// Moves all stored times back instead.
    async fn advance_clock(&self, _: &MongoInbox, by: Duration) -> Result<()> {
        let millis = i64::try_from(by.as_millis()).unwrap();
        let records = doc! { "at": { "$subtract": ["$at", millis] } };
        let pending = doc! {
            "available_at": { "$subtract": ["$available_at", millis] },
            "position": { "$subtract": ["$position", millis * 1_000] },
        };
        for (name, fields) in [("inbox_events", records), ("inbox_pending", pending)] {
            let collection = self.collection(name);
            collection
                .update_many(doc! {}, vec![doc! { "$set": fields }])
                .await
                .unwrap();
        }
        Ok(())
    }
}
