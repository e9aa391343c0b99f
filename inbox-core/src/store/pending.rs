//! [`Pending`], the optional part of a store for retries, dead letters and leases.

use std::time::{Duration, SystemTime};

use async_trait::async_trait;

use super::types::{
    Due, KeyQueue, PendingChange, PendingCounts, PendingMessage, PendingState, Revision, ScanPage, Scanned,
};
use super::{InboxStore, defaults};
use crate::claim::{InFlight, Processed};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, Key, Lease};

/// The optional part of a store that keeps messages which still need work: retries, dead letters and leases.
///
/// Each *pending message* is a row in a separate table from the deduplication records. A message's state depends on
/// whether it has a record, a pending row, or both:
///
/// | record | pending message | state |
/// | --- | --- | --- |
/// | no | no | new |
/// | no | [`Leased`](PendingState::Leased) | being processed under a lease; the broker still has the message |
/// | yes | no | processed |
/// | yes | [`Discarded`](PendingState::Discarded) | discarded by an operator |
/// | yes | in any other state | owned by the store instead of the broker: waiting for its next attempt, being processed, or a dead letter |
///
/// A store that implements this trait also overrides [`Transactions::pending`](crate::Transactions::pending).
/// Applications use the methods of [`Inbox`](crate::Inbox) instead of this trait.
///
/// The methods whose names end with `_batch` handle several messages at once. Those that are passed a slice can rely on
/// its messages being distinct, and return one result per message, in the same order. They use only the `id` and
/// `token` of a [`Lease`].
///
/// # Rules
///
/// 1. **One holder.** [`take_batch`](Self::take_batch) and [`acquire`](Self::acquire) lease a message to their caller.
///    Neither method leases the message to anyone else until that lease ends.
/// 2. **Tokens increase.** Each lease has a greater fencing token than all earlier leases of the message, even if the
///    row was deleted in between. For example, use the clock in microseconds, or the row's last token plus one if that
///    is greater.
/// 3. **Only the holder.** [`settle_batch`](Self::settle_batch), [`renew_batch`](Self::renew_batch),
///    [`fail`](Self::fail), [`release_batch`](Self::release_batch) and all other methods that are passed a lease change
///    nothing unless it is the message's current lease. An expired lease stays valid until someone else leases either
///    the message or another message with the same ordering key. Every method that ends a lease invalidates that lease.
/// 4. **The record stays.** [`Upkeep::purge`](crate::Upkeep::purge) and [`Upkeep::forget`](crate::Upkeep::forget) skip
///    the records of pending messages. Otherwise, a redelivery would count as new, and the message would be processed
///    twice. The exception is [discarded](PendingState::Discarded) messages, which both methods delete together with
///    their records.
/// 5. **The store's clock** decides which messages are due and which leases have expired. A due time or expiry that
///    equals the current time counts as passed, so a lease of zero duration expires immediately.
/// 6. **Immediate commits.** Methods without a `tx` parameter commit their changes before they return.
/// 7. **Nothing else changes.** A method changes only what its documentation says. In particular, a message keeps its
///    content, its error, its attempt count and its position among the messages with its ordering key. A record keeps
///    its payload hash and its stored answer (the handler's saved result). A store may move a due message to a later
///    due time that has also passed, so that other ordering keys go first.
/// 8. **Serializable.** Two concurrent calls on the same message must have the same result as running one after the
///    other. Alternatively, one of the calls may change nothing and report that.
/// 9. **No truncation.** A store must accept at least 1 MiB payloads, 100 KB of headers, 20 KB text fields and delays
///    of 50 years. It may replace or omit NUL characters in text fields, and may keep an ordering key in its [stored
///    form](crate::stored_ordering_key). A delay or lease duration starts at the call that sets it. Unless it is zero,
///    it may be rounded up to a second.
#[async_trait]
pub trait Pending: InboxStore {
    /// Stores messages of one group as pending in `tx`, which is called *parking* them. From then on, the store rather
    /// than the broker is responsible for them. The caller has already claimed the messages in `tx`. They are queued in
    /// slice order.
    ///
    /// Stores all fields of each message, except those that [`PendingMessage`] documents as set by the store. A message
    /// is due after its own delay. What happens then depends on its `state`:
    ///
    /// - [`Waiting`](PendingState::Waiting): a consumer processes it.
    /// - [`Running`](PendingState::Running): the message is suspected of crashing the process, so it counts as
    ///   interrupted, and [`take_batch`](Self::take_batch) returns it alone.
    /// - [`Dead`](PendingState::Dead): nothing happens, and the delay is ignored. The store also persists
    ///   [`blocks_key`](PendingMessage::blocks_key), which says whether later messages with the same ordering key must
    ///   [wait](Self::block). That field has no meaning in the other states.
    ///
    /// If someone holds an unexpired lease on a message, the message is not stored, and its result is `false`. Replaces
    /// a lease that has expired or ended. If the lease ended with [`fail`](Self::fail) and its `retry_after` has not
    /// passed yet, the store may either return `false` or replace the lease.
    ///
    /// Also replaces an existing pending message in any other state. The message may already have a record.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`InboxStore::try_claim`], and [`ErrorKind::InvalidInput`] if a
    /// message is too large for the store.
    async fn park_batch(&self, tx: &mut Self::Tx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>>;

    /// Dequeues due messages within the limits given in a [`Take`]: leases them to the caller for the duration
    /// [`Take::lease`], and counts an attempt for each.
    ///
    /// A message is due if it is [`Waiting`](PendingState::Waiting) and its delay has passed, or if it is
    /// [`Running`](PendingState::Running) and its lease has expired. Returned messages carry their previous state, so
    /// that the caller can distinguish the two cases. Their [`available_at`](PendingMessage::available_at) is the
    /// expiry of the new lease.
    ///
    /// If only a few small messages are eligible and no other call is in progress, return all of them, up to
    /// [`Take::limit`]. Any message left behind would have to wait for the next poll. Only the first message of each
    /// ordering key has to be returned, whatever [`Take::per_key`] allows.
    ///
    /// Discarded messages do not block their ordering key, and dead letters block it only after [`block`](Self::block).
    ///
    /// In the following rules, "key" means ordering key. To [*settle*](Self::settle_batch) a message is to delete it in
    /// the transaction that processes it.
    ///
    /// 1. **One holder per key.** A key is *free* if none of its messages has an unexpired lease or is being settled.
    ///    Only messages of free keys are returned, and returning a message invalidates the key's other leases.
    /// 2. **Nothing overtakes.** The messages returned for a key start with that key's first message and continue
    ///    without gaps, in the order in which they were stored. All returned messages are due.
    /// 3. **Nothing waits needlessly.** If the first message of a free key is due, the result is not empty, no matter
    ///    how the transactions that enqueued, dequeued or settled the key's messages overlapped. A message without a
    ///    key counts as a key of its own. The store may skip a message that another call has locked.
    /// 4. **Interrupted messages** (running messages whose lease has expired) may have crashed their process. They are
    ///    returned **alone**, and before any waiting message, if [`Take::isolates_interrupted`] is set. Otherwise, a
    ///    store may, and should, treat them as waiting.
    ///
    /// For example, a consumer dequeues messages A, B and C with the same key, and crashes. The leases expire, so all
    /// three messages are interrupted. The next call that isolates interrupted messages returns A alone. It also
    /// invalidates the leases of B and C, so that the old consumer cannot settle them. B and C now have no holder, so
    /// they do not prevent the key from being free. They still count as interrupted, so rule 4 later applies to each of
    /// them.
    ///
    /// A message that was [stored](Self::park_batch) as [`Running`](PendingState::Running) with token 0 is like B and
    /// C: interrupted, but without a holder.
    ///
    /// A message can appear ahead of running messages with the same key, because its transaction committed late or
    /// because an operator retried it. By rule 1, do not return that message while any of the running messages has an
    /// unexpired lease, or is being settled by an open transaction. When you do return the message, invalidate the
    /// expired leases of the running messages.
    ///
    /// We recommend choosing the first message of as many keys as fit, in the order in which those messages became due,
    /// then filling the rest of the batch with later messages of the chosen keys. That way, a busy key does not delay
    /// other keys. The cost should not depend on the number of pending messages. [`MemoryInbox`](crate::MemoryInbox) is
    /// the reference implementation.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn take_batch(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>>;

    /// Leases a message that the broker still has, and counts an attempt.
    ///
    /// Implementations must first write the lease, and only **then** check whether the message has a deduplication
    /// record. The write may have waited for another consumer that was about to commit that record. The check must
    /// therefore run in a statement that sees concurrent commits. If a record exists, remove the lease again.
    ///
    /// After [`fail`](Self::fail) or [`release_batch`](Self::release_batch), the message stays
    /// [`Leased`](PendingState::Leased), so that it keeps its attempts. It can be acquired again when it is due.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired>;

    /// Deletes leased messages in `tx`, which is called *settling* them. Returns each message's previous state:
    /// [`Running`](PendingState::Running) or [`Leased`](PendingState::Leased).
    ///
    /// The caller settles a message **before** processing it in `tx`. If the lease is lost, the message's result is
    /// `None`, and the caller does not process the message.
    ///
    /// Otherwise, nobody else can lease the message until `tx` ends, even if the lease expires first. Alternatively, a
    /// store may allow another lease, provided that `tx` then fails to commit.
    ///
    /// A [`Running`](PendingState::Running) message already has a deduplication record, written when the message was
    /// [stored](Self::park_batch). Set that record's timestamp to the current time in `tx`, so that it shows when the
    /// message was processed.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`InboxStore::try_claim`].
    async fn settle_batch(
        &self,
        tx: &mut Self::Tx,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>>;

    /// Renews leases, which then expire after `duration` from now. Returns whether each lease is still valid. A store
    /// need not shorten a lease.
    ///
    /// Renewals continue while the handler's transaction is open. That transaction has already called
    /// [`settle_batch`](Self::settle_batch), which deletes the messages' rows. Therefore:
    ///
    /// - This method must not wait for other transactions, or for a connection from a pool that those transactions use.
    /// - A lease stays valid while the deletion is uncommitted.
    /// - If the database detects conflicts at commit time, this method must not write anything that `settle_batch`
    ///   reads. The handler's commit would otherwise fail.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>>;

    /// Ends a lease after a failed attempt, and stores the error. Returns whether the lease was still valid.
    ///
    /// The message is due again after `retry_after`. If `retry_after` is `None`, the message becomes a dead letter. A
    /// message in the [`Leased`](PendingState::Leased) state cannot become a dead letter, because it still belongs to
    /// the broker.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool>;

    /// Dead-letters a message like [`fail`](Self::fail) with no `retry_after`, but also blocks its ordering key.
    ///
    /// The dead letter keeps its position among the messages with that key, and the later messages wait until it is
    /// retried or discarded. Reads return it with [`blocks_key`](PendingMessage::blocks_key) set, and
    /// [`queues`](Self::queues) counts it. In every other respect, or if it has no ordering key, it is an ordinary dead
    /// letter. A store can represent it as a waiting message that is never due.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool>;

    /// Ends leases without counting their attempts. The messages are due immediately. Returns whether each lease was
    /// still valid.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn release_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<Vec<bool>>;

    /// Like [`release_batch`](Self::release_batch), but the messages are due after `delay`, and `reason` is stored as
    /// their error.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn postpone_batch(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: &str,
        delay: Duration,
    ) -> Result<Vec<bool>>;

    /// Returns the ordering keys in `keys` that have a waiting or running message, or a dead letter that
    /// [blocks](Self::block) its key. Messages stored earlier in `tx` count too.
    ///
    /// A new message with a returned key must wait its turn, so the caller [stores it as pending](Self::park_batch) in
    /// `tx` instead of processing it.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`InboxStore::try_claim`].
    async fn blocked_keys(&self, tx: &mut Self::Tx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>>;

    /// Deletes a pending message in `tx` and, if `new` is given, stores `new` in its place. Timers, schedules and
    /// cancellation are built on this method.
    ///
    /// Returns the previous message as `tx` sees it. The payload may be omitted.
    ///
    /// 1. **Calls for the same message are serialized**, even if the message does not exist yet. Each call either sees
    ///    what the previous call committed, or its transaction fails. The same holds between this method and an
    ///    uncommitted [`settle_batch`](Self::settle_batch), which also deletes the message. There is one exception: a
    ///    call that finds nothing to delete, and changes nothing, may miss a message written by a concurrent
    ///    transaction.
    /// 2. **The previous message's lease is lost** when `tx` commits. The next message with the same ordering key can
    ///    then run.
    /// 3. **Deduplication records are not changed.** `new` has no record and no ordering key. It is waiting, and has no
    ///    attempts.
    /// 4. A [`Leased`](PendingState::Leased) message still belongs to its broker. Leave it unchanged, and treat it as
    ///    absent. The same applies to a message that `tx` has already deleted with `settle_batch`.
    ///
    /// Handlers call this method between their own statements, so it has to work under their session settings, like
    /// [`enqueue`](crate::Transactions::enqueue).
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`park_batch`](Self::park_batch).
    async fn replace(
        &self,
        tx: &mut Self::Tx,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>>;

    /// Applies an operator's `change` to messages, with an atomic compare-and-swap on each. Returns whether each
    /// message was changed, which is `false` if there is no such message.
    ///
    /// - [`Retry`](PendingChange::Retry) makes a waiting, dead or discarded message due immediately, and resets its
    ///   attempts to 0.
    /// - [`Discard`](PendingChange::Discard) changes the state of a waiting message or a dead letter to
    ///   [`Discarded`](PendingState::Discarded).
    /// - [`Restore`](PendingChange::Restore) makes a discarded message a dead letter, which does not block its ordering
    ///   key.
    ///
    /// A [`Revision`] holds the state and fencing token that the operator saw. Change a message only if it still
    /// [matches](Revision::matches) its revision. Do not change the tokens, and do not wait for messages that consumers
    /// are processing.
    ///
    /// If two concurrent calls could each change a message, at least one of them must do so. A call therefore must not
    /// skip a message that another call has locked, unless that other call is going to change it.
    ///
    /// The caller passes only revisions in a state that the change [starts from](PendingChange::starts_from).
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn change_batch(
        &self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Revision],
    ) -> Result<Vec<bool>>;

    /// Returns a pending message with its headers and payload.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>>;

    /// Returns at most `limit` pending messages of a group, **without headers and payloads**, ordered by
    /// [`created_at`](PendingMessage::created_at) and then by id.
    ///
    /// If `state` is given, returns only messages in that state. `after` is the last message of the previous page.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn list_pending(
        &self,
        group: &ConsumerGroup,
        state: Option<PendingState>,
        after: Option<&PendingMessage>,
        limit: u32,
    ) -> Result<Vec<PendingMessage>>;

    /// Counts the pending messages of a group by their state.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts>;

    /// Makes at most `limit` delayed messages due now, and returns their previous due times. Only the due time changes.
    ///
    /// A consumer delays the messages that exceed a rate limit or concurrency limit, and stores `reason` as their
    /// error. It calls this method when the limit has spare capacity again. A message is eligible if all of the
    /// following hold:
    ///
    /// - It is waiting.
    /// - It was [postponed](Self::postpone_batch) or [stored](Self::park_batch) with exactly `reason` as its error.
    /// - Its due time is in the future, and not before `from`.
    ///
    /// The store should start with the earliest due time. It may skip messages that are locked, or that are queued
    /// behind another message with the same ordering key.
    ///
    /// The default implementation [scans](Self::scan_pending) the group and [retries](Self::change_batch) eligible
    /// messages. A retry would reset the attempt count, so the default implementation skips messages that have had an
    /// attempt. Stores should override this method to use their due-time index.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn bring_forward(
        &self,
        group: &ConsumerGroup,
        reason: &str,
        from: SystemTime,
        limit: u32,
    ) -> Result<Vec<SystemTime>> {
        defaults::pending::bring_forward(self, group, reason, from, limit).await
    }

    /// Calls `wake` soon after another process has committed a due message for `group`, until the future is dropped.
    ///
    /// A notification is only a hint, because consumers also poll. The store may miss notifications or send spurious
    /// ones. It must call `wake` once after it has started listening, to cover messages committed before then.
    ///
    /// Returns `Ok` if the store cannot listen, as the default implementation does.
    ///
    /// # Errors
    ///
    /// Returns driver errors. The caller listens again after a delay.
    async fn listen(&self, group: &ConsumerGroup, wake: &(dyn Fn() + Send + Sync)) -> Result<()> {
        let _ = (group, wake);
        Ok(())
    }

    /// Returns the next page of a group's messages, in the order in which they were stored. Returns fewer than
    /// [`ScanPage::limit`] only if there are no more.
    ///
    /// Reading all pages should take time linear in the number of messages.
    ///
    /// The default implementation calls [`list_pending`](Self::list_pending), so it sorts by `created_at` and never
    /// returns headers or payloads. Override this method and [`queues`](Self::queues) if groups are large, or if your
    /// store's queue order can differ from `created_at` order.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn scan_pending(&self, group: &ConsumerGroup, page: ScanPage<'_>) -> Result<Vec<Scanned>> {
        defaults::pending::scan_pending(self, group, page).await
    }

    /// Calls `visit` once for each message of a group that was created at or after `since`, in any order, and without
    /// headers and payloads.
    ///
    /// Used to compute statistics. Implement this method only if an unordered read is faster than an ordered
    /// [scan](Self::scan_pending).
    ///
    /// # Errors
    ///
    /// Returns driver errors. The default implementation returns [`ErrorKind::Unsupported`], and the caller scans
    /// instead.
    async fn visit_pending(
        &self,
        group: &ConsumerGroup,
        since: SystemTime,
        visit: &mut (dyn for<'m> FnMut(&'m PendingMessage) + Send),
    ) -> Result<()> {
        let _ = (group, since, visit);
        Err(Error::new(
            ErrorKind::Unsupported,
            "this store reads its messages only in order",
        ))
    }

    /// Atomically replaces a message's headers and payload, increases its fencing token and
    /// [retries](PendingChange::Retry) it. The message keeps its deduplication record, and its position among the
    /// messages with its ordering key.
    ///
    /// Returns `false` and changes nothing unless the stored message has the same state and fencing token as
    /// `repaired`. The caller passes only waiting, dead and discarded messages.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`park_batch`](Self::park_batch). The default implementation returns
    /// [`ErrorKind::Unsupported`].
    async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
        let _ = repaired;
        Err(defaults::pending::unsupported("replace a payload"))
    }

    /// Returns the `limit` longest ordering-key queues that have at least two messages, longest first. If
    /// `ordering_key` is given, considers only that key's queue.
    ///
    /// The default implementation [scans](Self::scan_pending) the waiting, running and dead messages.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn queues(&self, group: &ConsumerGroup, ordering_key: Option<&str>, limit: u32) -> Result<Vec<KeyQueue>> {
        defaults::pending::queues(self, group, ordering_key, limit).await
    }
}

/// Options for [`Pending::take_batch`]: how many messages to lease, and for how long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Take {
    /// The maximum number of messages.
    pub limit: u32,
    /// The maximum number of messages with the same ordering key. At least 1.
    pub per_key: u32,
    /// The duration of the leases.
    pub lease: Duration,
    /// A soft limit on the total payload size, in bytes. The store should stop adding messages once the payloads chosen
    /// so far reach this size. Unless the limit is 0, the first message is therefore returned however large it is.
    pub bytes: usize,
    /// Whether a message with an expired lease is returned alone, because it may have crashed its process.
    pub isolates_interrupted: bool,
}

impl Take {
    /// Requests at most `limit` messages, and at most one per ordering key.
    pub const fn new(limit: u32, lease: Duration) -> Self {
        Self {
            limit,
            per_key: 1,
            lease,
            bytes: usize::MAX,
            isolates_interrupted: true,
        }
    }

    /// Sets the soft limit on the total payload size, in bytes. 0 counts as 1.
    #[must_use]
    pub fn bytes(mut self, bytes: usize) -> Self {
        self.bytes = bytes.max(1);
        self
    }

    /// Sets whether a message with an expired lease is returned alone instead of in a batch, because its handler may
    /// have crashed the process. An outbox relay only publishes messages and runs no handler, so it does not need this
    /// isolation.
    #[must_use]
    pub const fn isolates_interrupted(mut self, is_isolated: bool) -> Self {
        self.isolates_interrupted = is_isolated;
        self
    }

    /// Sets the maximum number of messages per ordering key. 0 counts as 1.
    #[must_use]
    pub fn per_key(mut self, messages: u32) -> Self {
        self.per_key = messages.max(1);
        self
    }
}

/// The result of [`Pending::acquire`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "process the message only under the lease"]
pub enum Acquired {
    /// The caller can process the message until the lease ends.
    Leased(Lease),
    /// The message was already processed: acknowledge it.
    Duplicate(Processed),
    /// Someone else holds a lease on the message, or the next attempt is not due yet. Do not acknowledge the message.
    InFlight(InFlight),
}
