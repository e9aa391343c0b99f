//! Invoices in Redis lists, one for each shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use inbox::redis::redis::cmd;
use inbox::redis::{RedisInbox, RedisTx, Shards};
use inbox::{ConsumerGroup, MessageId, Transactions};

use crate::Result;
use crate::ledger::{Books, Delivery, Ledger, ShardOf};

/// The name of the list. Its key also has the hash tag of the records, because Redis Cluster requires that.
const INVOICES: &str = "invoices";

/// Matches the keys of records after their hash tag, but not those of pending messages.
const RECORDS: &str = "inbox:????????-????-????-????-????????????:*";

pub(crate) struct RedisLedger {
    shards: Shards,
}

impl RedisLedger {
    pub(crate) async fn connect(url: &str, shards: usize) -> Result<Self> {
        let builder = RedisInbox::builder().prefix("{billing}:inbox");
        let shards = builder.connect_shards(&url.parse()?, shards).await?;
        Ok(Self { shards })
    }
}

impl Ledger for RedisLedger {
    type Inbox = RedisInbox;

    fn inbox(&self) -> RedisInbox {
        self.shards.stores()[0].clone()
    }

    fn shards(&self) -> Vec<RedisInbox> {
        self.shards.stores().to_vec()
    }

    fn shard_of(&self) -> ShardOf {
        let shards = self.shards.clone();
        Arc::new(move |customer| shards.index_of(customer))
    }

    async fn set_up(&self) -> Result<()> {
        Ok(())
    }

    async fn invoice(tx: &mut RedisTx, group: &str, Delivery { id, order, .. }: &Delivery) -> Result<()> {
        let invoice = (
            id.to_string(),
            group,
            &order.currency,
            order.amount_cents,
            &order.order_id,
            &order.customer_id,
        );
        let invoices = tx.tagged(INVOICES);
        tx.pipe().rpush(invoices, serde_json::to_string(&invoice)?);
        Ok(())
    }

    async fn books(&self) -> Result<Books> {
        let mut books = Books {
            invoices: 0,
            invoiced_events: 0,
            unrecorded: 0,
            records: 0,
            totals: BTreeMap::new(),
        };
        let mut events = BTreeSet::new();
        for store in self.shards.stores() {
            // A transaction is connected to the primary that has the shard.
            let mut tx = store.begin().await?;
            let lines: Vec<String> = tx.query(cmd("LRANGE").arg((store.tagged(INVOICES), 0, -1))).await?;
            let records = records(&mut tx).await?;
            books.records += i64::try_from(records.len())?;
            for line in &lines {
                let (id, group, currency, cents, _, _): (String, String, String, i64, String, String) =
                    serde_json::from_str(line)?;
                let record = store.key(&ConsumerGroup::new(&group)?, MessageId::new(&id)?);
                books.invoices += 1;
                books.invoiced_events += i64::from(events.insert((group, id)));
                books.unrecorded += i64::from(!records.contains(&record));
                *books.totals.entry(currency).or_default() += cents;
            }
        }
        Ok(books)
    }
}

/// Returns the keys of a shard's records.
async fn records(tx: &mut RedisTx) -> Result<BTreeSet<String>> {
    let mut records = BTreeSet::new();
    let mut cursor = 0;
    loop {
        let scan = cmd("SCAN")
            .arg((cursor, "MATCH", tx.tagged(RECORDS), "COUNT", 1_000))
            .take();
        let (next, keys): (u64, Vec<String>) = tx.query(&scan).await?;
        records.extend(keys);
        if next == 0 {
            return Ok(records);
        }
        cursor = next;
    }
}
