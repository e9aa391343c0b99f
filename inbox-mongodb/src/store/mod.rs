//! [`MongoInbox`].

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::store::internal::only;
use inbox_core::{
    Checkpoints, Claim, ConsumerGroup, Delivery, Enqueued, ErrorKind, InboxStore, Key, Lease, Pending, PendingMessage,
    Result, Transactions, async_trait,
};
use mongodb::bson::{Document, doc};
use mongodb::options::{
    CollectionOptions, ReadConcern, ReadConcernLevel, ReadPreference, SelectionCriteria, TransactionOptions,
    WriteConcern,
};
use mongodb::{Collection, Database};
use parking_lot::Mutex;

use crate::builder::DEFAULT_COLLECTION;
use crate::error::{During, Meaning, is_out_of_space};
use crate::record::{self, binary};
use crate::{Builder, MongoTx};

/// The store for MongoDB. Cheap to clone.
///
/// It needs a replica set or a sharded cluster, and [`setup`](inbox_core::Upkeep::setup). Whatever the client's
/// settings are, the store reads from primaries, and its commits wait for a majority.
///
/// [`Inbox::try_claim`](inbox_core::Inbox::try_claim) and [`Inbox::enqueue`](inbox_core::Inbox::enqueue) also take a
/// `mongodb::ClientSession` of the store's client. They refuse one without a running transaction, and a client whose
/// write concern is weaker than `majority`. The driver hides the write concern of a transaction, so do not set a weaker
/// one there.
#[derive(Clone)]
pub struct MongoInbox(pub(crate) Arc<Shared>);

pub(crate) struct Shared {
    database: Database,
    pub(crate) records: Collection<Document>,
    pub(crate) pending: Collection<Document>,
    pub(crate) checkpoints: Collection<Document>,
    pub(crate) transaction: TransactionOptions,
    pub(crate) longest_wait: Duration,
    pub(crate) transaction_lifetime: Option<Duration>,
    /// When the collections were last found suitable.
    pub(crate) verified_at: Mutex<Option<Instant>>,
}

impl MongoInbox {
    /// Creates a store with the default settings, without connecting to the database.
    pub fn new(database: Database) -> Self {
        Self::from_builder(Builder::new(database))
    }

    /// Returns a builder, to change the settings.
    pub fn builder(database: Database) -> Builder {
        Builder::new(database)
    }

    /// Returns the database. What you write through it is not a part of any transaction.
    pub fn database(&self) -> &Database {
        &self.0.database
    }

    pub(crate) fn from_builder(builder: Builder) -> Self {
        let Builder {
            database,
            collection,
            longest_wait,
            transaction_lifetime,
        } = builder;
        let primary = SelectionCriteria::ReadPreference(ReadPreference::Primary);
        let mut majority = WriteConcern::majority();
        majority.w_timeout = Some(longest_wait);
        // Inside a transaction, its options replace these.
        let options = CollectionOptions::builder()
            .selection_criteria(primary.clone())
            .read_concern(ReadConcern::majority())
            .write_concern(majority.clone())
            .build();
        let open = |name: &str| database.collection_with_options(name, options.clone());
        let prefix = if collection == DEFAULT_COLLECTION {
            "inbox"
        } else {
            &collection
        };
        let snapshot = database.read_concern();
        let snapshot = snapshot.filter(|concern| concern.level == ReadConcernLevel::Snapshot);
        let transaction = TransactionOptions::builder()
            .selection_criteria(primary)
            .read_concern(snapshot.cloned().unwrap_or_else(ReadConcern::local))
            .write_concern(majority)
            .build();
        Self(Arc::new(Shared {
            records: open(&collection),
            pending: open(&format!("{prefix}_pending")),
            checkpoints: open(&format!("{prefix}_checkpoints")),
            transaction,
            longest_wait,
            transaction_lifetime,
            verified_at: Mutex::default(),
            database,
        }))
    }
}

/// Omits the client, whose options can contain secrets.
impl fmt::Debug for MongoInbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MongoInbox")
            .field("database", &self.database().name())
            .field("collection", &self.0.records.name())
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl InboxStore for MongoInbox {
    type Tx = MongoTx;

    async fn try_claim(&self, tx: &mut MongoTx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        only(self.try_claim_batch(tx, group, &[delivery]).await?)
    }

    async fn try_claim_batch(
        &self,
        tx: &mut MongoTx,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        let claims = tx.run(self, |mut work| {
            Box::pin(async move { work.claim(group, deliveries).await })
        });
        match claims.await {
            Err(error) => Err(Box::pin(tx.blame_the_cache(error, group, deliveries, 0)).await),
            claims => claims,
        }
    }

    async fn write_answer(&self, tx: &mut MongoTx, key: &Key, answer: &[u8]) -> Result<()> {
        tx.run(self, |work| {
            Box::pin(async move {
                let change = doc! { "$set": { "answer": binary(answer) } };
                let update = work.store.0.records.update_one(record::one(key), change);
                update.session(work.session).await.during("store the answer").map(drop)
            })
        })
        .await
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        self.require_setup().await?;
        let record = self.0.records.find_one(record::one(key)).await;
        let record = record.during("read the answer")?;
        Ok(record.and_then(|record| record.get_binary_generic("answer").ok().cloned()))
    }

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        Some(self)
    }
}

#[async_trait]
impl Transactions for MongoInbox {
    async fn begin(&self) -> Result<MongoTx> {
        self.require_setup().await?;
        MongoTx::begin(self, self.0.transaction.clone()).await
    }

    async fn commit(&self, tx: MongoTx) -> Result<()> {
        tx.commit().await
    }

    async fn rollback(&self, tx: MongoTx) -> Result<()> {
        tx.roll_back().await
    }

    async fn ready(&self) -> Result<()> {
        self.verify().await?;
        self.require_privileges().await
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        error.downcast_ref().map(|error| Meaning::of(error).kind())
    }

    fn is_out_of_space(&self, cause: &(dyn StdError + 'static)) -> bool {
        is_out_of_space(cause)
    }

    fn longest_wait(&self) -> Duration {
        self.0.longest_wait
    }

    async fn finish_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<()> {
        self.finish(group, leases).await
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = MongoTx>> {
        Some(self)
    }

    async fn enqueue(&self, tx: &mut MongoTx, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        only(self.enqueue_batch(tx, &[(message, delay)]).await?)?
    }

    async fn enqueue_batch(
        &self,
        tx: &mut MongoTx,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        let answers = tx.run(self, |mut work| Box::pin(async move { work.enqueue(messages).await }));
        match (answers.await, messages.first()) {
            (Err(error), Some((first, _))) => {
                let deliveries: Vec<Delivery> = messages.iter().map(|(one, _)| one.delivery()).collect();
                let bytes = messages.iter().map(|(one, _)| one.message.payload.len()).sum();
                Err(Box::pin(tx.blame_the_cache(error, &first.group, &deliveries, bytes)).await)
            }
            (answers, _) => answers,
        }
    }
}
