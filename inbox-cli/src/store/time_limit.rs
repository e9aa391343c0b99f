//! [`TimeLimited`], which keeps every command from waiting forever for a frozen server.

use std::error::Error as StdError;
use std::time::Duration;

use inbox::{
    Acquired, Claim, ConsumerGroup, Delivery, Error, ErrorKind, Health, InboxStore, Key, KeyQueue, Pending,
    PendingChange, PendingCounts, PendingMessage, PendingState, Purge, Purged, Record, RecordCounts, Result, Revision,
    ScanPage, Scanned, SchemaVersion, SetupProgress, Transactions, Upkeep, async_trait,
};
use tokio::time::{sleep, timeout};

use crate::session::Store;
use crate::text::in_words;

/// A store with a time limit for each call. A command can take any time, as long as the store answers.
pub(crate) struct TimeLimited<S> {
    pub(crate) store: S,
    pub(crate) limit: Duration,
}

impl<S: Store> TimeLimited<S> {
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

    fn no_answer(&self, kind: ErrorKind, consequence: &str) -> Error {
        let limit = in_words(self.limit);
        let remedy = "check the server, or allow more time with --timeout";
        Error::new(
            kind,
            format!("the store gave no answer within {limit}{consequence}; {remedy}"),
        )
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
        call find_answer(key: &Key) -> Option<Vec<u8>>;
    }

    type Tx = S::Tx;
}

forward! {
    Transactions {
        call ready() -> ();
        call begin() -> S::Tx;
        call rollback(tx: S::Tx) -> ();
        change commit(tx: S::Tx) -> ();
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
        call settle(tx: &mut S::Tx, key: &Key, token: i64) -> Option<PendingState>;
        call blocked_keys(tx: &mut S::Tx, group: &ConsumerGroup, keys: &[String]) -> Vec<String>;
        call find_pending(key: &Key) -> Option<PendingMessage>;
        call list_pending(
            group: &ConsumerGroup, state: Option<PendingState>, after: Option<&PendingMessage>, limit: u32
        ) -> Vec<PendingMessage>;
        call scan_pending(group: &ConsumerGroup, page: ScanPage<'_>) -> Vec<Scanned>;
        call count_pending(group: &ConsumerGroup) -> PendingCounts;
        call queues(group: &ConsumerGroup, ordering_key: Option<&str>, limit: u32) -> Vec<KeyQueue>;
        change take(group: &ConsumerGroup, limit: u32, lease: Duration) -> Vec<PendingMessage>;
        change acquire(key: &Key, lease: Duration) -> Acquired;
        change renew(key: &Key, token: i64, lease: Duration) -> bool;
        change fail(key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> bool;
        change release(key: &Key, token: i64) -> bool;
        change retry(key: &Key) -> bool;
        change discard(key: &Key) -> bool;
        change change_batch(group: &ConsumerGroup, change: PendingChange, messages: &[Revision]) -> Vec<bool>;
        change repair(repaired: &PendingMessage) -> bool;
    }
}
