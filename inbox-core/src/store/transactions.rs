//! [`Transactions`], the trait by which the inbox begins and ends transactions itself.

use std::error::Error as StdError;
use std::num::NonZeroUsize;
use std::time::Duration;

use async_trait::async_trait;

use super::types::{Enqueued, PendingMessage, UnfinishedEnqueues};
use super::{InboxStore, Pending, defaults, internal};
use crate::error::{ErrorKind, Result};
use crate::message::{ConsumerGroup, Delivery, Lease};
#[cfg(doc)]
use crate::{Claim, Error};

/// A store that begins and ends transactions itself. [`Inbox::process`](crate::Inbox::process) needs this trait.
#[async_trait]
pub trait Transactions: InboxStore {
    /// Begins a transaction.
    ///
    /// Implementations must be cancel safe: if the future is dropped, the connection must not return to the pool with a
    /// transaction still open.
    ///
    /// # Errors
    ///
    /// Implementations return [`ErrorKind::Busy`] if no connection or lock is available in time, and
    /// [`ErrorKind::Unavailable`] if the database does not answer.
    async fn begin(&self) -> Result<Self::Tx>;

    /// Begins a transaction and, if the database can do both in one round trip, claims a message in it.
    ///
    /// Returns `true` if the claim is [`Claim::New`]. Otherwise, returns a transaction without a claim, and `false`.
    /// The inbox then calls [`try_claim`](InboxStore::try_claim) to find out why.
    ///
    /// The default implementation calls [`begin`](Self::begin) and returns `false`.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`begin`](Self::begin).
    async fn begin_with_claim(&self, group: &ConsumerGroup, delivery: Delivery) -> Result<(Self::Tx, bool)> {
        let _ = (group, delivery);
        Ok((self.begin().await?, false))
    }

    /// Like [`begin`](Self::begin), or [`begin_with_claim`](Self::begin_with_claim) if there is a `claim`. But the
    /// server may roll the transaction back when it has waited for the next request for `idle_limit`. That frees the
    /// locks of a client that is frozen or cut off. The library begins its own transactions, and those of handlers, in
    /// this way.
    ///
    /// The time in which the server works on a statement or a commit does not count. A stricter setting of the server
    /// stays. A store that sets the limit must also implement [`keep_open`](Self::keep_open). The default
    /// implementation sets none.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`begin`](Self::begin).
    async fn begin_limited(
        &self,
        idle_limit: Duration,
        claim: Option<(&ConsumerGroup, Delivery)>,
    ) -> Result<(Self::Tx, bool)> {
        let _ = idle_limit;
        match claim {
            Some((group, delivery)) => self.begin_with_claim(group, delivery).await,
            None => Ok((self.begin().await?, false)),
        }
    }

    /// Sends a request that changes nothing, so that the [idle limit](Self::begin_limited) of `tx` begins again. A
    /// consumer calls this between the handlers of a slow batch. Must be cancel safe. The default implementation does
    /// nothing.
    ///
    /// # Errors
    ///
    /// Returns driver errors. The caller then rolls back `tx`.
    async fn keep_open(&self, tx: &mut Self::Tx) -> Result<()> {
        let _ = tx;
        Ok(())
    }

    /// Commits the transaction. If this method returns `Ok`, the message is acknowledged, so everything must be stored.
    ///
    /// If the future is dropped or the connection breaks, the transaction must be either committed or rolled back as a
    /// whole. So never commit a large one in pieces. Later calls replace a broken connection.
    ///
    /// # Errors
    ///
    /// Implementations return:
    ///
    /// - [`ErrorKind::TransactionEnded`] if a statement in the transaction failed, or if the handler ended the
    ///   transaction with its own `COMMIT` or `ROLLBACK`. Say what is stored with [`Error::with_early_end`].
    /// - [`ErrorKind::Handler`] if the handler's changes violate a deferred constraint of the application's own tables,
    ///   or if it has left an enqueue [unfinished](UnfinishedEnqueues).
    /// - [`ErrorKind::OutcomeUnknown`] if the commit may have succeeded, for example if the connection broke after the
    ///   commit was sent.
    /// - [`ErrorKind::Unavailable`] if the connection broke before that, and [`ErrorKind::Conflict`] after a lost race.
    /// - [`ErrorKind::InvalidInput`] if the transaction is too large for the database.
    ///
    /// After any other error, the transaction must be rolled back.
    async fn commit(&self, tx: Self::Tx) -> Result<()>;

    /// [Commits](Self::commit), and may return the next transaction, begun on the same connection and in the same
    /// request. A consumer calls this while further messages are ready, if the store
    /// [can begin early](Self::can_begin_early).
    ///
    /// The new transaction is like one of [`begin_limited`](Self::begin_limited): it is empty, and has no lock and no
    /// snapshot. Return `None` every few transactions, and whenever others may be waiting for a connection. The default
    /// implementation always does. It is as cancel safe as `commit`.
    ///
    /// # Errors
    ///
    /// Implementations return the errors of [`commit`](Self::commit). A failure that may have come after the commit is
    /// [`ErrorKind::OutcomeUnknown`].
    async fn commit_and_chain(&self, tx: Self::Tx, idle_limit: Duration) -> Result<Option<Self::Tx>> {
        let _ = idle_limit;
        self.commit(tx).await?;
        Ok(None)
    }

    /// Rolls back the transaction, and waits until that is done. Stops a statement that a cancelled handler has left
    /// running, because the claims stay locked until it ends.
    ///
    /// # Errors
    ///
    /// Implementations return:
    ///
    /// - [`ErrorKind::TransactionEnded`] if the handler had already ended the transaction, so that its changes may be
    ///   stored. Say what is stored with [`Error::with_early_end`].
    /// - [`ErrorKind::Conflict`] if the database had already rolled back because of a conflict. The handler's error is
    ///   then only a consequence, and the transaction runs again.
    /// - [`ErrorKind::Unavailable`] if the connection is lost. The transaction then runs again, too.
    /// - Other driver errors. The database then rolls back when the connection is closed.
    async fn rollback(&self, tx: Self::Tx) -> Result<()>;

    /// Notes that these messages are processed, although a handler has [committed](crate::EarlyEnd::Committed) their
    /// transaction. Only the caller knows whose handlers had succeeded.
    ///
    /// Until then, a store may report them as [unfinished](crate::Processed::is_unfinished), or keep those with a lease
    /// as dead letters. The default implementation does nothing.
    ///
    /// # Errors
    ///
    /// Returns driver errors. The call can then be repeated.
    async fn mark_processed(&self, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<()> {
        let _ = (group, deliveries);
        Ok(())
    }

    /// Makes the statements of a handler in `tx` fail if they are still running after `limit` from now.
    ///
    /// The inbox calls this before a handler. Only a store whose statements block their thread needs it, because a
    /// timeout cannot cancel those. The default implementation does nothing.
    fn limit_statements(&self, tx: &mut Self::Tx, limit: Duration) {
        let _ = (tx, limit);
    }

    /// Checks what a claim that is rolled back does not show: that the data has the current
    /// [schema version](crate::SchemaVersion), and that the database accepts writes.
    ///
    /// [`Inbox::probe`](crate::Inbox::probe) calls this method. The default implementation returns `Ok`.
    ///
    /// # Errors
    ///
    /// Implementations return [`ErrorKind::Schema`] for another version, and [`ErrorKind::Unavailable`] if the database
    /// refuses writes.
    async fn ready(&self) -> Result<()> {
        Ok(())
    }

    /// Returns the kind of a driver error that occurred in one of the handler's statements, or `None` if `error` is not
    /// from this store's driver.
    ///
    /// With this method, a handler is also retried if its own statement fails with a temporary error, such as a
    /// deadlock. The inbox passes each cause of the handler's error. The default implementation returns `None`, which
    /// is fine for a database without temporary errors.
    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        let _ = error;
        None
    }

    /// Returns whether one cause of an error says that the database has no space left. A consumer then counts no
    /// attempt, even if the inbox's own tables can still be written.
    ///
    /// The default implementation recognizes [`std::io::ErrorKind::StorageFull`].
    fn is_out_of_space(&self, cause: &(dyn StdError + 'static)) -> bool {
        let kind = cause.downcast_ref().map(std::io::Error::kind);
        kind == Some(std::io::ErrorKind::StorageFull)
    }

    /// Returns whether one cause of a handler's error says that the connection of `tx` is *stale*: a migration has
    /// outdated a statement that it has prepared. If so, the store must not use that connection again.
    ///
    /// The inbox calls this before it rolls back. It then runs the transaction again without using an attempt, as often
    /// as the [pool has connections](Self::pool_size), or once if that is unknown. The default implementation returns
    /// `false`.
    fn close_if_stale(&self, tx: &mut Self::Tx, cause: &(dyn StdError + 'static)) -> bool {
        let _ = (tx, cause);
        false
    }

    /// Returns how long [`begin`](Self::begin) and claims can wait, for example for a lock. The default is 5 seconds.
    ///
    /// If a call takes ten seconds longer, [`Inbox`](crate::Inbox) assumes that the connection is lost, and runs the
    /// transaction again on another one.
    fn longest_wait(&self) -> Duration {
        Duration::from_secs(5)
    }

    /// Deletes distinct messages that the caller has [taken](Pending::take) and finished outside the store, as a relay
    /// does. Skips those whose lease is lost, keeps all records, and commits before it returns.
    ///
    /// The default implementation [settles](Pending::settle_batch) them in transactions. A store can do less: it may
    /// leave the times of the records as they are, and a crash of its server may bring the messages back.
    ///
    /// # Errors
    ///
    /// Returns driver errors. The call can then be repeated.
    async fn finish_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<()> {
        let Some(pending) = self.pending() else { return Ok(()) };
        for part in leases.chunks(internal::fitting(self, usize::MAX)) {
            let mut tx = internal::begin_own(self).await?;
            pending.settle_batch(&mut tx, group, part).await?;
            self.commit(tx).await?;
        }
        Ok(())
    }

    /// Returns whether a busy consumer should call [`begin`](Self::begin) while its previous transaction still commits,
    /// which hides the round trips. Return `true` only if `begin` takes no lock and no snapshot. The default is
    /// `false`.
    fn can_begin_early(&self) -> bool {
        false
    }

    /// Returns how long records are kept if the store deletes them automatically. `None` means that they are kept until
    /// a purge.
    fn retention(&self) -> Option<Duration> {
        None
    }

    /// Returns the most connections that the store's pool opens. A consumer warns if it has more workers than that. The
    /// default implementation returns `None`, for unknown.
    fn pool_size(&self) -> Option<usize> {
        None
    }

    /// Returns how many messages fit into one transaction, if the database limits its size. The default is `None`.
    ///
    /// Leave room to claim, park, settle and replace each of them, and for a few writes of its handler. Batches, timers
    /// and schedules then use no more, and a [take](Pending::take) need not return more. Methods without a parameter
    /// `tx` must still accept any number of messages, and may commit them in parts.
    ///
    /// A transaction that is too large must fail with [`ErrorKind::InvalidInput`], at its commit or earlier.
    fn largest_batch(&self) -> Option<NonZeroUsize> {
        None
    }

    /// Returns how many transactions can be open at once. The default implementation returns `None`, for unknown.
    #[deprecated(note = "the library no longer calls this method; ask your pool for its size")]
    fn max_transactions(&self) -> Option<NonZeroUsize> {
        None
    }

    /// Returns `self` if the store also keeps [pending messages](Pending).
    ///
    /// Otherwise, consumers return failed messages to the broker and never give them up, and there are no leases.
    fn pending(&self) -> Option<&dyn Pending<Tx = Self::Tx>> {
        None
    }

    /// Claims a waiting message in `tx` and, if it is new, [parks](Pending::park) it.
    ///
    /// The default implementation makes these two calls. Handlers call this method between their own statements, so
    /// override it if their settings can hide the store's tables, or to save round trips. Claim the message's
    /// [`delivery`](PendingMessage::delivery), and answer a duplicate with [`Enqueued::duplicate_of`].
    ///
    /// A caller may ignore an error, or drop the future, and then commit. That commit should fail, or store no record
    /// without its message. The default implementation needs [`unfinished_enqueues`](Self::unfinished_enqueues) for
    /// this.
    ///
    /// # Errors
    ///
    /// Implementations return the errors of [`Pending::park`], and [`Error::not_enqueued`] if the message is in flight
    /// or leased. That is no duplicate, because the other side may still fail.
    async fn enqueue(&self, tx: &mut Self::Tx, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        defaults::enqueue::claim_and_park(self, tx, message, delay).await
    }

    /// Returns where the inbox notes that an enqueue in `tx` was cancelled, and where the default
    /// [`enqueue`](Self::enqueue) notes that `tx` may have a record without its message. [`commit`](Self::commit) must
    /// then [check](UnfinishedEnqueues::check) it.
    ///
    /// The default implementation returns `None`. Such an enqueue then only logs a warning, and a commit can lose its
    /// message.
    fn unfinished_enqueues<'t>(&self, tx: &'t mut Self::Tx) -> Option<&'t mut UnfinishedEnqueues> {
        let _ = tx;
        None
    }

    /// [Enqueues](Self::enqueue) distinct messages of one group, each with its delay. Returns one answer per message.
    ///
    /// Messages with the same ordering key get their positions in this order. A store should lock the ids in ascending
    /// order, so that overlapping batches cannot deadlock. A batch can be empty, or larger than one statement of the
    /// database.
    ///
    /// The default implementation enqueues one message at a time.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::PayloadMismatch`] is the answer of its message, and the others are still enqueued. Implementations
    /// return all other errors of [`enqueue`](Self::enqueue) for the whole batch.
    async fn enqueue_batch(
        &self,
        tx: &mut Self::Tx,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        defaults::enqueue::one_by_one(self, tx, messages).await
    }
}
