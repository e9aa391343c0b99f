//! [`Ledger`]: orders, and the invoices that each store keeps for them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use inbox::{InboxStore, MessageId, Pending, Transactions, Upkeep};
use serde::{Deserialize, Serialize};

use crate::Result;

/// The subject of the events that get an invoice.
pub(crate) const ORDER_CREATED: &str = "order.created";

/// One delivery of an order event.
pub(crate) struct Delivery {
    /// Its position in the input, from 1.
    pub(crate) number: usize,
    pub(crate) id: MessageId,
    pub(crate) subject: String,
    pub(crate) order: Payload,
}

impl Delivery {
    pub(crate) fn is_order(&self) -> bool {
        self.subject == ORDER_CREATED
    }
}

#[derive(Deserialize, Serialize)]
pub(crate) struct Payload {
    pub(crate) order_id: String,
    pub(crate) customer_id: String,
    pub(crate) amount_cents: i64,
    pub(crate) currency: String,
}

/// The invoices and records in the database.
pub(crate) struct Books {
    pub(crate) invoices: i64,
    /// The number of events that have an invoice.
    pub(crate) invoiced_events: i64,
    /// The number of invoices whose event has no record in the inbox.
    pub(crate) unrecorded: i64,
    /// The number of records in the inbox. A consumer with checkpoints adds a few that belong to no event.
    pub(crate) records: i64,
    /// The sum in cents per currency.
    pub(crate) totals: BTreeMap<String, i64>,
}

/// What a run knows about the records of earlier runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OldRecords {
    Kept,
    #[allow(dead_code, reason = "only with a broker")]
    MayBePurged,
}

impl Books {
    /// Checks that each invoice has its own event and that the event has a record, unless that may be purged.
    pub(crate) fn check(&self, old_records: OldRecords) -> Result<()> {
        let mut line = format!(
            "{} invoices for {} distinct events, {} records",
            self.invoices, self.invoiced_events, self.records
        );
        if self.unrecorded > 0 {
            line = format!("{line}, {} invoices without a record", self.unrecorded);
        }
        if self.invoices == self.invoiced_events && (self.unrecorded == 0 || old_records == OldRecords::MayBePurged) {
            println!("check: {line}: exactly one each");
            return Ok(());
        }
        Err(format!("check FAILED: {line}").into())
    }
}

pub(crate) struct Money(pub(crate) i64);

impl fmt::Display for Money {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}.{:02}", self.0 / 100, self.0 % 100))
    }
}

/// An open transaction of a ledger's inbox.
pub(crate) type Tx<L> = <<L as Ledger>::Inbox as InboxStore>::Tx;

pub(crate) type ShardOf = Arc<dyn Fn(&str) -> usize + Send + Sync>;

/// The invoices, in the same database as the inbox.
pub(crate) trait Ledger {
    type Inbox: Transactions + Upkeep + Pending;

    /// Returns the store for the inbox.
    fn inbox(&self) -> Self::Inbox;

    /// Returns the store of each shard. Only Redis can have several.
    fn shards(&self) -> Vec<Self::Inbox> {
        vec![self.inbox()]
    }

    /// Returns a function that finds the shard of a customer.
    fn shard_of(&self) -> ShardOf {
        Arc::new(|_| 0)
    }

    /// Creates the table for invoices.
    async fn set_up(&self) -> Result<()>;

    /// Writes the invoice for an order in the open transaction.
    async fn invoice(tx: &mut Tx<Self>, group: &str, order: &Delivery) -> Result<()>;

    /// Reads the invoices and records of all groups.
    async fn books(&self) -> Result<Books>;
}
