//! [`TimeLimited`], which keeps every command from waiting forever for a frozen server.

// A default would silently replace what the store does.
#![deny(clippy::missing_trait_methods)]

use std::error::Error as StdError;
use std::num::NonZeroUsize;
use std::time::{Duration, SystemTime};

use inbox::store::{Due, UnfinishedEnqueues};
use inbox::{
    Acquired, CheckpointRows, CheckpointSwap, Checkpoints, Claim, ConsumerGroup, Delivery, Enqueued, Error, ErrorKind,
    Health, InboxStore, Key, KeyQueue, Lease, MessageId, Pending, PendingChange, PendingCounts, PendingMessage,
    PendingState, Purge, Purged, Record, RecordAges, RecordCounts, Result, Revision, ScanPage, Scanned, SchemaVersion,
    SetupProgress, Take, Transactions, Upkeep, async_trait,
};
use tokio::time::{sleep, timeout};

use crate::session::Store;
use crate::text::in_words;

/// A store with a time limit for each call. A command can take any time, as long as the store answers.
pub(crate) struct TimeLimited<S> {
    pub(crate) store: S,
    pub(crate) limit: Duration,
}

impl<S> TimeLimited<S> {
    async fn call<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        timeout(self.limit, call)
            .await
            .map_err(|_| self.no_answer(ErrorKind::TimedOut, ""))?
    }

    /// For calls that commit something.
    async fn change<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        let unknown = |_| {
            self.no_answer(
                ErrorKind::OutcomeUnknown,
                ", so the last change may or may not be stored",
            )
        };
        timeout(self.limit, call).await.map_err(unknown)?
    }

    fn no_answer(&self, kind: ErrorKind, consequence: &str) -> Error {
        let limit = in_words(self.limit);
        let remedy = "check the server, or allow more time with --timeout";
        Error::new(
            kind,
            format!("the store gave no answer within {limit}{consequence}; {remedy}"),
        )
    }
}

impl<S: Store> TimeLimited<S> {
    /// Returns when the store no longer answers.
    async fn silence(&self) -> Error {
        loop {
            sleep(self.limit).await;
            if let Err(error) = self.schema_version().await
                && matches!(
                    error.kind(),
                    ErrorKind::TimedOut | ErrorKind::Unavailable | ErrorKind::Busy
                )
            {
                return error;
            }
        }
    }
}

/// Implements a trait with calls to the inner store, which go through `call` or `change`, and with other `items`.
macro_rules! forward {
    ($trait:ident { $($how:ident $name:ident($($argument:ident: $type:ty),*) -> $result:ty;)* } $($items:tt)*) => {
        #[async_trait]
        impl<S: Store> $trait for TimeLimited<S> {
            $($items)*

            $(async fn $name(&self, $($argument: $type),*) -> Result<$result> {
                self.$how(self.store.$name($($argument),*)).await
            })*
        }
    };
}

forward! {
    InboxStore {
        call try_claim(tx: &mut S::Tx, group: &ConsumerGroup, delivery: Delivery) -> Claim;
        call try_claim_batch(tx: &mut S::Tx, group: &ConsumerGroup, deliveries: &[Delivery]) -> Vec<Claim>;
        call write_answer(tx: &mut S::Tx, key: &Key, answer: &[u8]) -> ();
        call find_answer(key: &Key) -> Option<Vec<u8>>;
    }

    type Tx = S::Tx;

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        self.store.checkpoints()?;
        Some(self)
    }
}

/// A store, or one of its shards.
trait HasCheckpoints: Send + Sync {
    fn rows(&self) -> Result<&dyn Checkpoints>;
}

impl<S: Store> HasCheckpoints for S {
    fn rows(&self) -> Result<&dyn Checkpoints> {
        let unsupported = || Error::new(ErrorKind::Unsupported, "this store keeps no checkpoints");
        self.checkpoints().ok_or_else(unsupported)
    }
}

struct Shard<'s>(Box<dyn Checkpoints + 's>);

impl HasCheckpoints for Shard<'_> {
    fn rows(&self) -> Result<&dyn Checkpoints> {
        Ok(&*self.0)
    }
}

#[async_trait]
impl<S: HasCheckpoints> Checkpoints for TimeLimited<S> {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        self.call(self.store.rows()?.read_checkpoints(group, prefix)).await
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        self.change(self.store.rows()?.swap_checkpoint(group, swap)).await
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        self.change(self.store.rows()?.redate_record(key, expected, new)).await
    }

    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        self.call(self.store.rows()?.may_have_records(group, ids)).await
    }

    fn per_shard(&self) -> Vec<Box<dyn Checkpoints + '_>> {
        let (shards, limit) = (self.store.rows().map(Checkpoints::per_shard), self.limit);
        let limited = |shard| {
            Box::new(TimeLimited {
                store: Shard(shard),
                limit,
            }) as _
        };
        shards.unwrap_or_default().into_iter().map(limited).collect()
    }
}

forward! {
    Transactions {
        call ready() -> ();
        call begin() -> S::Tx;
        call begin_with_claim(group: &ConsumerGroup, delivery: Delivery) -> (S::Tx, bool);
        call enqueue(tx: &mut S::Tx, message: &PendingMessage, delay: Duration) -> Enqueued;
        call enqueue_batch(tx: &mut S::Tx, messages: &[(&PendingMessage, Duration)]) -> Vec<Result<Enqueued>>;
        call rollback(tx: S::Tx) -> ();
        change commit(tx: S::Tx) -> ();
        change mark_processed(group: &ConsumerGroup, deliveries: &[Delivery]) -> ();
        change finish_batch(group: &ConsumerGroup, leases: &[Lease]) -> ();
    }

    fn unfinished_enqueues<'t>(&self, tx: &'t mut S::Tx) -> Option<&'t mut UnfinishedEnqueues> {
        self.store.unfinished_enqueues(tx)
    }

    fn limit_statements(&self, tx: &mut S::Tx, limit: Duration) {
        self.store.limit_statements(tx, limit);
    }

    fn can_begin_early(&self) -> bool {
        self.store.can_begin_early()
    }

    fn pool_size(&self) -> Option<usize> {
        self.store.pool_size()
    }

    #[allow(deprecated, reason = "every method is forwarded")]
    fn max_transactions(&self) -> Option<NonZeroUsize> {
        self.store.max_transactions()
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        self.store.classify(error)
    }

    fn longest_wait(&self) -> Duration {
        self.store.longest_wait()
    }

    fn retention(&self) -> Option<Duration> {
        self.store.retention()
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = S::Tx>> {
        Some(self)
    }
}

forward! {
    Upkeep {
        call schema_version() -> Option<SchemaVersion>;
        call check() -> Health;
        call find(key: &Key) -> Option<Record>;
        call groups() -> Vec<ConsumerGroup>;
        call count_records(group: &ConsumerGroup) -> RecordCounts;
        call count_old(group: &ConsumerGroup, older_than: Duration) -> u64;
        call record_ages(group: &ConsumerGroup) -> RecordAges;
        change keep_records_for(group: &ConsumerGroup, retention: Duration) -> ();
        change forget(key: &Key) -> bool;
        change purge(purge: &Purge) -> Purged;
    }

    async fn setup(&self) -> Result<()> {
        self.setup_with_progress(&|_| {}).await
    }

    /// One statement of a migration can take long, so this waits while the store answers on another connection.
    async fn setup_with_progress(&self, progress: &(dyn Fn(SetupProgress) + Send + Sync)) -> Result<()> {
        tokio::select! {
            result = self.store.setup_with_progress(progress) => result,
            error = self.silence() => Err(error),
        }
    }
}

forward! {
    Pending {
        call park(tx: &mut S::Tx, message: &PendingMessage, delay: Duration) -> bool;
        call park_batch(tx: &mut S::Tx, messages: &[(&PendingMessage, Duration)]) -> Vec<bool>;
        call settle(tx: &mut S::Tx, key: &Key, token: i64) -> Option<PendingState>;
        call settle_batch(tx: &mut S::Tx, group: &ConsumerGroup, leases: &[Lease]) -> Vec<Option<PendingState>>;
        call replace(tx: &mut S::Tx, key: &Key, new: Option<(&PendingMessage, Due)>) -> Option<PendingMessage>;
        call blocked_keys(tx: &mut S::Tx, group: &ConsumerGroup, keys: &[String]) -> Vec<String>;
        call find_pending(key: &Key) -> Option<PendingMessage>;
        call list_pending(
            group: &ConsumerGroup, state: Option<PendingState>, after: Option<&PendingMessage>, limit: u32
        ) -> Vec<PendingMessage>;
        call scan_pending(group: &ConsumerGroup, page: ScanPage<'_>) -> Vec<Scanned>;
        call count_pending(group: &ConsumerGroup) -> PendingCounts;
        call queues(group: &ConsumerGroup, ordering_key: Option<&str>, limit: u32) -> Vec<KeyQueue>;
        change take(group: &ConsumerGroup, limit: u32, lease: Duration) -> Vec<PendingMessage>;
        change take_batch(group: &ConsumerGroup, take: Take) -> Vec<PendingMessage>;
        change acquire(key: &Key, lease: Duration) -> Acquired;
        change renew(key: &Key, token: i64, lease: Duration) -> bool;
        change renew_batch(group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Vec<bool>;
        change fail(key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> bool;
        change release(key: &Key, token: i64) -> bool;
        change release_batch(group: &ConsumerGroup, leases: &[Lease]) -> Vec<bool>;
        change retry(key: &Key) -> bool;
        change discard(key: &Key) -> bool;
        change change_batch(group: &ConsumerGroup, change: PendingChange, messages: &[Revision]) -> Vec<bool>;
        change repair(repaired: &PendingMessage) -> bool;
        change postpone_batch(group: &ConsumerGroup, leases: &[Lease], reason: &str, delay: Duration) -> Vec<bool>;
        change block(key: &Key, token: i64, error: &str) -> bool;
    }

    fn can_replace(&self) -> bool {
        self.store.can_replace()
    }

    fn can_block_keys(&self) -> bool {
        self.store.can_block_keys()
    }

    async fn listen(&self, group: &ConsumerGroup, wake: &(dyn Fn() + Send + Sync)) -> Result<()> {
        self.store.listen(group, wake).await
    }
}
