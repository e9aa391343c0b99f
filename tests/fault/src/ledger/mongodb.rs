//! Effects in MongoDB. In a cluster, the records, the effects and the counters are sharded by different keys, so most
//! transactions span both shards.

use futures_util::TryStreamExt;
use inbox::BoxError;
use inbox::mongodb::mongodb::bson::{Document, doc};
use inbox::mongodb::mongodb::options::ReadConcern;
use inbox::mongodb::mongodb::{Collection, Database};
use inbox::mongodb::{MongoInbox, MongoTx};

use super::{Ledger, Settings};
use crate::early_end::{Statement, Tolerance};
use crate::workload::{Effect, Event, Group, KEYS};

const RECORDS: &str = "inbox_events";
const EFFECTS: &str = "effects";
const COUNTERS: &str = "counters";

impl Ledger for MongoInbox {
    async fn open_shards(url: &str, _: Option<Settings>) -> Result<Vec<Self>, BoxError> {
        Ok(vec![Self::connect(url).await?])
    }

    async fn create_tables(&self) -> Result<(), BoxError> {
        self.database().create_collection(EFFECTS).await?;
        shard_in_a_cluster(self.database()).await?;
        let counters = (0..KEYS + 2).map(|id| doc! { "_id": i32::from(id), "turn": 0_i64 });
        collection(self, COUNTERS).insert_many(counters).await?;
        Ok(())
    }

    async fn increment(tx: &mut MongoTx, counter: u16) -> Result<(), BoxError> {
        let (filter, update) = (doc! { "_id": i32::from(counter) }, doc! { "$inc": { "turn": 1 } });
        tx.collection::<Document>(COUNTERS).update_one(filter, update).await?;
        Ok(())
    }

    async fn append(tx: &mut MongoTx, group: Group, event: Event) -> Result<(), BoxError> {
        let mut turn = 0;
        if group.is_ordered() {
            let filter = doc! { "_id": i32::from(event.key) };
            let counter = tx.collection::<Document>(COUNTERS).find_one(filter).await?;
            turn = counter.ok_or("a counter is missing")?.get_i64("turn")?;
        }
        let effect = doc! { "group": group.name(), "number": event.number, "invoice": event.invoice, "turn": turn };
        tx.collection::<Document>(EFFECTS).insert_one(&effect).await?;
        Ok(())
    }

    async fn effects(&self, group: Group) -> Result<Vec<Effect>, BoxError> {
        let effects = collection(self, EFFECTS);
        let find = effects.find(doc! { "group": group.name() }).sort(doc! { "turn": 1 });
        let found: Vec<Document> = find.read_concern(ReadConcern::majority()).await?.try_collect().await?;
        let effect = |one: &Document| Ok((one.get_i64("number")?, one.get_i64("invoice")?));
        found.iter().map(effect).collect()
    }

    async fn age_records(&self, group: Group) -> Result<(), BoxError> {
        let filter = doc! { "_id.group": group.name() };
        let update = vec![doc! { "$set": { "at": { "$subtract": ["$at", 24 * 60 * 60 * 1000] } } }];
        collection(self, RECORDS).update_many(filter, update).await?;
        Ok(())
    }

    fn tolerance(_: Settings) -> Option<Tolerance> {
        Some(Tolerance::Anything)
    }

    async fn end_early(tx: &mut MongoTx, statement: Statement) -> Result<(), BoxError> {
        match statement {
            Statement::Commit => tx.session().await?.commit_transaction().await?,
            Statement::Rollback => tx.session().await?.abort_transaction().await?,
        }
        Ok(())
    }
}

fn collection(store: &MongoInbox, name: &str) -> Collection<Document> {
    store.database().collection(name)
}

async fn shard_in_a_cluster(database: &Database) -> Result<(), BoxError> {
    let admin = database.client().database("admin");
    let is_router = admin.run_command(doc! { "hello": 1 }).await?.get_str("msg") == Ok("isdbgrid");
    if is_router {
        for (collection, field) in [(RECORDS, "_id.id"), (EFFECTS, "number"), (COUNTERS, "_id")] {
            let namespace = format!("{}.{collection}", database.name());
            let command = doc! { "shardCollection": namespace, "key": { field: "hashed" } };
            admin.run_command(command).await?;
        }
    }
    Ok(())
}
