//! Invoices in MongoDB.

use std::collections::{BTreeMap, HashSet};

use futures_util::TryStreamExt;
use inbox::mongodb::mongodb::bson::{Document, Uuid, doc};
use inbox::mongodb::mongodb::{ClientSession, Collection, IndexModel};
use inbox::mongodb::{MongoInbox, MongoTx, stored_id};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::Result;
use crate::ledger::{Books, Delivery, Ledger};

/// The collection has no unique index, so that the check at the end can find duplicate invoices.
const INVOICES: &str = "invoices";

#[derive(Deserialize)]
struct Invoice {
    consumer_group: String,
    event_id: Uuid,
    amount_cents: i64,
    currency: String,
}

/// A record of the inbox.
#[derive(Deserialize)]
struct Record {
    #[serde(rename = "_id")]
    key: Key,
}

#[derive(Deserialize, PartialEq, Eq, Hash)]
struct Key {
    id: Uuid,
    group: String,
}

pub(crate) struct MongoLedger {
    store: MongoInbox,
}

impl MongoLedger {
    pub(crate) async fn connect(url: &str) -> Result<Self> {
        let store = MongoInbox::connect(url).await?;
        Ok(Self { store })
    }
}

impl Ledger for MongoLedger {
    type Inbox = MongoInbox;

    fn inbox(&self) -> MongoInbox {
        self.store.clone()
    }

    async fn set_up(&self) -> Result<()> {
        // A transaction that writes to several shards cannot create a collection. An index can be created repeatedly.
        let by_event = IndexModel::builder().keys(doc! { "event_id": 1 }).build();
        let invoices = self.store.database().collection::<Document>(INVOICES);
        invoices.create_index(by_event).await?;
        Ok(())
    }

    async fn invoice(tx: &mut MongoTx, group: &str, Delivery { id, order, .. }: &Delivery) -> Result<()> {
        let invoice = doc! {
            "consumer_group": group,
            // With this shard key, an invoice can be on the shard of its record.
            "event_id": stored_id(*id),
            "order_id": &order.order_id,
            "customer_id": &order.customer_id,
            "amount_cents": order.amount_cents,
            "currency": &order.currency,
        };
        tx.collection::<Document>(INVOICES).insert_one(&invoice).await?;
        Ok(())
    }

    async fn books(&self) -> Result<Books> {
        // One snapshot, so that other processes can write invoices in the meantime.
        let database = self.store.database();
        let mut snapshot = database.client().start_session().snapshot(true).await?;
        let invoices: Vec<Invoice> = read_all(&database.collection(INVOICES), &mut snapshot).await?;
        let records: Vec<Record> = read_all(&database.collection("inbox_events"), &mut snapshot).await?;
        let records: HashSet<Key> = records.into_iter().map(|record| record.key).collect();

        let mut books = Books {
            invoices: invoices.len().try_into()?,
            invoiced_events: 0,
            unrecorded: 0,
            records: records.len().try_into()?,
            totals: BTreeMap::new(),
        };
        let mut events = HashSet::new();
        for invoice in invoices {
            let (id, group) = (invoice.event_id, invoice.consumer_group);
            let event = Key { id, group };
            books.unrecorded += i64::from(!records.contains(&event));
            books.invoiced_events += i64::from(events.insert(event));
            *books.totals.entry(invoice.currency).or_default() += invoice.amount_cents;
        }
        Ok(books)
    }
}

async fn read_all<T>(collection: &Collection<T>, session: &mut ClientSession) -> Result<Vec<T>>
where
    T: DeserializeOwned + Send + Sync + Unpin,
{
    let mut cursor = collection.find(doc! {}).session(&mut *session).await?;
    Ok(cursor.stream(session).try_collect().await?)
}
