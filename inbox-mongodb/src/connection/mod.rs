//! [`Connection`]: the store's collections, and how it reads and writes them.

mod indexes;
mod privileges;
mod server;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use inbox_core::store::internal::{AcceptedRisks, ServerCheck};
use mongodb::action::Aggregate;
use mongodb::bson::{Document, doc};
use mongodb::options::{
    CollectionOptions, ReadConcern, ReadPreference, SelectionCriteria, SessionOptions, WriteConcern,
};
use mongodb::{Collection, Database};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

pub(crate) use self::indexes::unsuitable;
pub(crate) use self::privileges::Privileges;
pub(crate) use self::server::require_majority;
use crate::schema::{CollectionKind, DEFAULT_COLLECTION, Index};

pub(crate) const PRIMARY: SelectionCriteria = SelectionCriteria::ReadPreference(ReadPreference::Primary);

/// Large enough to return any result in the first batch, which saves a `getMore` round trip. The server still limits
/// each response's size in bytes.
const CURSOR_BATCH_SIZE: u32 = 1_000_000;

/// The database and collection handles of a store, plus its settings. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) database: Database,
    pub(crate) records: Collection<Document>,
    pub(crate) pending: Collection<Document>,
    pub(crate) checkpoints: Collection<Document>,
    pub(crate) longest_wait: Duration,
    pub(crate) transaction_lifetime: Option<Duration>,
    pub(crate) accepted_risks: AcceptedRisks,
    pub(crate) server_check: ServerCheck,
    /// When the last schema check succeeded.
    verified_at: Arc<Mutex<Option<Instant>>>,
}

impl Connection {
    pub(crate) fn new(
        database: Database,
        name: &str,
        longest_wait: Duration,
        lifetime: Option<Duration>,
        accepted_risks: AcceptedRisks,
    ) -> Self {
        let mut majority = WriteConcern::majority();
        majority.w_timeout = Some(longest_wait);
        // These options apply only outside transactions. A transaction uses its own.
        let options = CollectionOptions::builder()
            .selection_criteria(PRIMARY)
            .read_concern(ReadConcern::majority())
            .write_concern(majority)
            .build();
        let open = |name: &str| database.collection_with_options(name, options.clone());
        let prefix = if name == DEFAULT_COLLECTION { "inbox" } else { name };
        Self {
            records: open(name),
            pending: open(&format!("{prefix}_pending")),
            checkpoints: open(&format!("{prefix}_checkpoints")),
            longest_wait,
            transaction_lifetime: lifetime,
            accepted_risks,
            server_check: ServerCheck::default(),
            verified_at: Arc::default(),
            database,
        }
    }

    pub(crate) const fn collection(&self, kind: CollectionKind) -> &Collection<Document> {
        match kind {
            CollectionKind::Records => &self.records,
            CollectionKind::Pending => &self.pending,
            CollectionKind::Checkpoints => &self.checkpoints,
        }
    }
}

/// Backs the `Debug` output of the public types. Omits the client, whose options can contain secrets.
impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MongoInbox")
            .field("database", &self.database.name())
            .field("collection", &self.records.name())
            .finish_non_exhaustive()
    }
}

/// Builds an aggregation with an index hint. Without the hint, the server would keep using a cached query plan that it
/// chose while the collection was empty.
pub(crate) fn aggregate(collection: &Collection<Document>, index: Index, pipeline: Vec<Document>) -> Aggregate<'_> {
    let aggregate = collection.aggregate(pipeline);
    aggregate.hint(index.hint()).batch_size(CURSOR_BATCH_SIZE)
}

/// Runs an aggregation outside any transaction, with the `majority` read concern.
pub(crate) async fn read<T: DeserializeOwned + Send + Sync + Unpin>(
    collection: &Collection<Document>,
    index: Index,
    pipeline: Vec<Document>,
) -> mongodb::error::Result<Vec<T>> {
    let cursor = aggregate(collection, index, pipeline).with_type::<T>().await?;
    cursor.try_collect().await
}

/// Like [`read`], but the whole result is from the collection's newest majority-committed snapshot.
///
/// With `majority`, a query that yields continues in a newer snapshot. It then misses or repeats a document whose index
/// key has changed, as a pending message's does with its state.
pub(crate) async fn read_snapshot<T: DeserializeOwned + Send + Sync + Unpin>(
    collection: &Collection<Document>,
    index: Index,
    pipeline: Vec<Document>,
) -> mongodb::error::Result<Vec<T>> {
    // A router would choose the newest cluster time that it knows. That time can be before another client's commit, or
    // never become majority-committed. The operation time of a `majority` read is the shard's commit point.
    let mut probe = collection.client().start_session().await?;
    collection.find_one(doc! { "_id": 0 }).session(&mut probe).await?;
    let options = SessionOptions::builder().snapshot(true);
    let options = options.snapshot_time(probe.operation_time()).build();
    drop(probe);

    let mut session = collection.client().start_session().with_options(options).await?;
    let aggregate = aggregate(collection, index, pipeline).read_concern(ReadConcern::snapshot());
    let mut cursor = aggregate.with_type::<T>().session(&mut session).await?;
    cursor.stream(&mut session).try_collect().await
}
