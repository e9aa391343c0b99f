//! [`Ledger`]: how handlers write effects to each store, and how the check reads them.

mod mongodb;
mod redis;
mod sql;

use std::time::Duration;

use inbox::{BoxError, Inbox, Outbox, Pending, Transactions, Upkeep};

use crate::early_end::{Statement, Tolerance};
use crate::workload::{Effect, Event, Group};

/// How a consumer process opens its store.
#[derive(Clone, Copy, Default)]
pub(crate) struct Settings {
    /// The number of the process within its service.
    pub(crate) process: usize,
    pub(crate) is_behind_pooler: bool,
    pub(crate) retention: Option<Duration>,
}

/// A store with a list of effects, and with one counter per ordering key and two for deadlocks.
pub(crate) trait Ledger: Transactions + Upkeep + Pending + Clone {
    /// Whether the test makes records old, and checks that purges delete the right ones.
    const PURGES: bool = true;

    /// Returns one store per shard, for a consumer process or for the test itself.
    async fn open_shards(url: &str, settings: Option<Settings>) -> Result<Vec<Self>, BoxError>;

    async fn create_tables(&self) -> Result<(), BoxError>;

    /// Increments a counter. Transactions that do this conflict, so the counter shows the order of their commits.
    fn increment(tx: &mut Self::Tx, counter: u16) -> impl Future<Output = Result<(), BoxError>> + Send;

    /// Appends an effect. Nothing here prevents a second one for the same event.
    fn append(tx: &mut Self::Tx, group: Group, event: Event) -> impl Future<Output = Result<(), BoxError>> + Send;

    /// Returns the committed effects. In an ordered group, those of one key are in the order of their commits.
    async fn effects(&self, group: Group) -> Result<Vec<Effect>, BoxError>;

    /// Makes all records of a group a day older.
    async fn age_records(&self, group: Group) -> Result<(), BoxError>;

    /// Returns what the store of a process withstands, if handlers can end their transactions at all.
    fn tolerance(settings: Settings) -> Option<Tolerance>;

    /// Ends the transaction behind the store's back.
    fn end_early(tx: &mut Self::Tx, statement: Statement) -> impl Future<Output = Result<(), BoxError>> + Send;

    /// Holds a snapshot, and a new one after each broken connection. Returns only if the store has no snapshots.
    async fn hold_snapshot(&self) -> BoxError {
        "--snapshot needs PostgreSQL or MySQL".into()
    }

    /// Returns a key in the hash slot of this shard, if the store has slots.
    fn key_in_slot(&self) -> Option<String> {
        None
    }
}

/// Returns one inbox per shard.
pub(crate) fn inboxes<S: Ledger>(shards: &[S], group: Group) -> inbox::Result<Vec<Inbox<S>>> {
    shards
        .iter()
        .map(|store| Inbox::new(store.clone(), group.name()))
        .collect()
}

/// Returns one outbox per shard, if the group sends messages.
pub(crate) fn outboxes<S: Ledger>(shards: &[S], group: Group) -> inbox::Result<Vec<Outbox<S>>> {
    match group {
        Group::Billing => inboxes(shards, group)?.iter().map(Outbox::new).collect(),
        _ => Ok(Vec::new()),
    }
}
