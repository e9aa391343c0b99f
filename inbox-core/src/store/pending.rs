//! [`Pending`], the optional part of a store for retries, dead letters and leases.

use std::time::{Duration, SystemTime};

use async_trait::async_trait;

#[cfg(doc)]
use super::AfterUpdate;
use super::types::{
    Amendment, Due, KeyQueue, PendingChange, PendingCounts, PendingMessage, PendingState, Revision, ScanPage, Scanned,
    Take, Taken, Update,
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
/// 3. **Only the holder.** [`settle_batch`](Self::settle_batch), [`renew_batch`](Self::renew_batch) and
///    [`update_batch`](Self::update_batch) change
///    nothing unless they are passed the message's current lease. An expired lease stays valid until someone else leases either
///    the message or another message with the same ordering key. Every method that ends a lease invalidates that lease.
/// 4. **The record stays.** [`Upkeep::purge`](crate::Upkeep::purge) and [`Upkeep::forget`](crate::Upkeep::forget) skip
///    the records of pending messages. Otherwise, a redelivery would count as new, and the message would be processed
///    twice. The exception is [discarded](PendingState::Discarded) messages, which both methods delete together with
///    their records.
/// 5. **The store's clock** decides which messages are due and which leases have expired. A due time or expiry that
///    equals the current time counts as passed, so a lease of zero duration expires immediately.
/// 6. **Immediate commits.** Methods without a `tx` parameter commit their changes before they return.
/// 7. **Nothing else changes.** A method changes only what its documentation says. In particular, a message keeps its
///    content, error, notes, lane, attempt count and position among the messages with its ordering key. A record keeps
///    its payload hash and its stored answer (the handler's saved result). A store may move a due message to a later
///    due time that has also passed, so that other ordering keys go first.
/// 8. **Serializable.** Two concurrent calls on the same message must have the same result as running one after the
///    other. Alternatively, one of the calls may change nothing and report that.
/// 9. **No truncation.** A store must accept at least 1 MiB payloads, 100 KB of headers, 20 KB text fields and delays
///    of 50 years. It may replace or omit NUL characters in text fields, and may keep an ordering key in its [stored
///    form](crate::stored_ordering_key). A delay or lease duration starts at the call that sets it. Unless it is zero,
///    it may be rounded up to a second.
///
/// # Indexes
///
/// Index waiting messages by group, [lane](PendingMessage::lane) and due time, and running messages without their lane.
/// The built-in SQL stores save a dead letter that blocks its ordering key as a `waiting` row that never becomes due.
///
/// A dequeue must not scan past 100,000 messages that wait behind the first message of their ordering key. Flag them,
/// and exclude flagged rows from the index of due messages. Clearing the flag in [`settle_batch`](Self::settle_batch)
/// contends with every enqueue for that key, so leave the first unleased message unflagged, and check in
/// [`take_batch`](Self::take_batch) whether its key is free.
///
/// A transaction that flags a message must also lock or write the message ahead of it. Otherwise, another transaction
/// can settle that predecessor meanwhile, and the flag is never cleared. The conformance suite does not force this
/// overlap, so test it as the repository's `tests/sql-stores/handover` does.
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
    /// - [`Dead`](PendingState::Dead): nothing happens, and the delay is ignored. The store also persists
    ///   [`blocks_key`](PendingMessage::blocks_key), which says whether later messages with the same ordering key must
    ///   [wait](AfterUpdate::Block). That field has no meaning in the other state.
    ///
    /// If someone holds an unexpired lease on a message, the message is not stored, and its result is `false`. Replaces
    /// a lease that has expired or ended. If the lease ended with an [update](Self::update_batch) whose delay has
    /// not passed yet, the store may either return `false` or replace the lease.
    ///
    /// Also replaces an existing pending message in any other state. The message may already have a record.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`InboxStore::try_claim`], and [`ErrorKind::InvalidInput`] if a
    /// message is too large for the store.
    async fn park_batch(&self, tx: &mut Self::Tx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>>;

    /// Dequeues due messages within the limits given in a [`Take`]: leases them to the caller for the duration
    /// [`Take::lease`]. **This counts no attempt**, and changes only a message's state, token and due time.
    ///
    /// A message is due if it is [`Waiting`](PendingState::Waiting) and its delay has passed, or if it is
    /// *interrupted*: [`Running`](PendingState::Running) with an expired lease. Returned messages carry their previous
    /// state, so that the caller can distinguish the two cases. Their [`available_at`](PendingMessage::available_at) is
    /// the expiry of the new lease. A store that undoes a lease, for example because the caller has gone, restores the
    /// previous state.
    ///
    /// Choose the messages in this order:
    ///
    /// 1. Interrupted messages, from **any** lane. They count toward [`Take::limit`], but toward no quota. If there are
    ///    any, the store may return only those.
    /// 2. The waiting messages of each of [`Take::lanes`] in turn, up to that lane's quota, and earliest due first. Go on
    ///    to the next lane only when a lane has reached its quota or has no more eligible messages.
    ///
    /// If only a few small messages are eligible and no other call is in progress, return all of them, up to the limit
    /// and the quotas. Any message left behind would have to wait for the next poll. Only the first message of each
    /// ordering key has to be returned, whatever [`Take::per_key`] allows. The cost should not depend on the number of
    /// pending messages, least of all in lanes that are not listed.
    ///
    /// Discarded messages do not block their ordering key, and dead letters block it only after
    /// [`AfterUpdate::Block`]. In the following rules, "key" means ordering key. To [*settle*](Self::settle_batch) a
    /// message is to delete it in the transaction that processes it.
    ///
    /// 1. **One holder per key.** A key is *free* if none of its messages has an unexpired lease or is being settled.
    ///    Only messages of free keys are returned, and returning a message invalidates the key's other leases.
    /// 2. **Nothing overtakes**, whatever the lanes. The messages returned for a key start with that key's first
    ///    message and continue without gaps, in the order in which they were stored. All of them are due, and are in the
    ///    lane and the state of the first.
    /// 3. **Nothing waits needlessly.** If the first message of a free key is interrupted, or is due in a lane with a
    ///    quota, the result is not empty, no matter how the transactions that enqueued, dequeued or settled the key's
    ///    messages overlapped. A message without a key counts as a key of its own. The store may skip a message that
    ///    another call has locked.
    ///
    /// For example, a consumer dequeues messages A, B and C with the same key, and crashes. The leases expire, so all
    /// three messages are interrupted. The next call may return only A. It then invalidates the leases of B and C, so
    /// that the old consumer cannot settle them. B and C now have no holder, so they do not prevent the key from being
    /// free. They still count as interrupted.
    ///
    /// A message can appear ahead of running messages with the same key, because its transaction committed late or
    /// because an operator retried it. By rule 1, do not return that message while any of the running messages has an
    /// unexpired lease, or is being settled by an open transaction. When you do return the message, invalidate the
    /// expired leases of the running messages.
    ///
    /// Within a lane, we recommend choosing the first message of as many keys as fit, then filling the rest of the quota
    /// with later messages of the chosen keys. That way, a busy key does not delay other keys.
    /// [`MemoryInbox`](crate::MemoryInbox) is the reference implementation.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn take_batch(&self, group: &ConsumerGroup, take: &Take) -> Result<Taken>;

    /// Returns the names of the [lanes](PendingMessage::lane) that have waiting messages, due or not, in descending byte
    /// order. Never returns the default lane.
    ///
    /// Returns at most `limit` names, and fewer only if there are no more. If `before` is given, returns only names
    /// that sort before it. It need not be the name of a lane.
    ///
    /// The store may omit a lane whose messages all wait behind earlier messages with their ordering keys. It may
    /// include a lane that has only dead letters that [block](AfterUpdate::Block) their keys. The cost should depend on
    /// `limit`, and not on the number of lanes or messages.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn lanes(&self, group: &ConsumerGroup, before: Option<&str>, limit: u32) -> Result<Vec<String>>;

    /// Leases a message that the broker still has, and counts an attempt.
    ///
    /// Implementations must first write the lease, and only **then** check whether the message has a deduplication
    /// record. The write may have waited for another consumer that was about to commit that record. The check must
    /// therefore run in a statement that sees concurrent commits. If a record exists, remove the lease again.
    ///
    /// After an [update](Self::update_batch) has ended the lease, the message stays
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
    /// message was processed. To save a write, the store may keep the timestamp if the record was written together with
    /// the pending row, and the row's [`created_at`](PendingMessage::created_at) is less than a minute ago. The
    /// built-in stores do so for two seconds at most.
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

    /// Writes to leased messages, and then keeps or ends each lease. Returns whether each lease was still valid.
    ///
    /// Each [`Update`] is atomic, but the batch need not be. Its values are absolute, so repeating an update that keeps
    /// its lease is harmless. Messages that become due at the same time should be dequeued in slice order, or in the
    /// order in which they were stored. A consumer passes up to 1,000 updates, each with its own values.
    ///
    /// The write must be as durable as a commit, because a consumer records the start of an effect with it.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn update_batch(&self, group: &ConsumerGroup, updates: &[Update]) -> Result<Vec<bool>>;

    /// Returns the ordering keys in `keys` that have a waiting or running message, or a dead letter that
    /// [blocks](AfterUpdate::Block) its key. Messages stored earlier in `tx` count too.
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
    /// 3. **Deduplication records are not changed.** `new` has no record and no ordering key. It is waiting, has no
    ///    attempts, and is in the default lane.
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

    /// Like [`change_batch`](Self::change_batch), but also writes each message's [`Amendment`], in the same atomic step.
    ///
    /// Without this method, a discarded message loses its due time and stops blocking its ordering key for good, and a
    /// retry moves a due message to the end of the queue.
    ///
    /// # Errors
    ///
    /// Returns driver errors. The default implementation returns [`ErrorKind::Unsupported`], and the caller uses
    /// `change_batch` instead.
    async fn amend_batch(
        &self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Amendment],
    ) -> Result<Vec<bool>> {
        let _ = (group, change, messages);
        Err(defaults::pending::unsupported("amend a message"))
    }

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
    /// A store that implements [`amend_batch`](Self::amend_batch) treats the
    /// [`available_at`](PendingMessage::available_at) of `repaired` as the new [due time](Amendment::due).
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
