//! [`Pending`], the optional part of a store for retries, dead letters and leases.

use std::time::{Duration, SystemTime};

use async_trait::async_trait;

use super::types::due::replace_unsupported;
use super::types::{
    Due, KeyQueue, PendingChange, PendingCounts, PendingMessage, PendingState, Revision, ScanPage, Scanned,
};
use super::{InboxStore, defaults};
use crate::claim::{InFlight, Processed};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, Key, Lease};

/// The optional part of a store that keeps messages which still need work: retries, dead letters and leases.
///
/// Each *pending message* is a row in a separate table. Together, the record and this row determine the state of a
/// message:
///
/// | record | pending message | state |
/// | --- | --- | --- |
/// | no | no | new |
/// | no | [`Leased`](PendingState::Leased) | being processed under a lease; the broker still has the message |
/// | yes | no | processed |
/// | yes | [`Discarded`](PendingState::Discarded) | discarded by an operator |
/// | yes | in any other state | taken over from the broker: waiting for its next attempt, being processed, or a dead letter |
///
/// A store that implements this trait also overrides [`Transactions::pending`](crate::Transactions::pending).
/// Applications use the methods of [`Inbox`](crate::Inbox) instead of this trait.
///
/// # Rules
///
/// 1. **One holder.** [`take`](Self::take) and [`acquire`](Self::acquire) lease a message to their caller. Neither of
///    them leases it to anyone else until that lease ends.
/// 2. **Tokens grow.** Each lease has a greater token than all earlier leases of the message, even if its row was
///    deleted in between. For example, use the clock in microseconds, or the row's last token plus one if that is
///    greater.
/// 3. **Only the holder.** [`settle`](Self::settle), [`renew`](Self::renew), [`fail`](Self::fail),
///    [`release`](Self::release) and all other methods with a lease change nothing unless it is the message's current
///    one. An expired lease stays valid until someone else leases the message, or another one with its ordering key.
///    Each method that ends a lease invalidates it.
/// 4. **The record stays.** [`Upkeep::purge`](crate::Upkeep::purge) and [`Upkeep::forget`](crate::Upkeep::forget) skip
///    the records of pending messages. Otherwise, a redelivery would be new, and the message would be processed twice.
///    They delete [discarded](PendingState::Discarded) messages with their records.
/// 5. **The store's clock** decides which messages are due and which leases have expired.
/// 6. **Immediate commits.** Methods without the parameter `tx` commit their changes before they return.
/// 7. **Nothing else changes.** A method changes only what its documentation names. Above all, a message keeps its
///    content, its error, its attempts and its place among those with its ordering key, and a record keeps its
///    fingerprint and its answer. A due message may get a later due time that has passed too, so that other keys come
///    first.
/// 8. **One after the other.** Two calls that overlap on a message have the result of one after the other. One of them
///    may instead change nothing, and say so.
/// 9. **Nothing is cut.** A store accepts at least payloads of 1 MiB, headers of 100 KB, texts of 20 KB and delays of
///    50 years. It may replace or omit NUL in texts, and keep an ordering key in its
///    [stored form](crate::stored_ordering_key). A delay or a lease counts from its call, and may be rounded up to a
///    second, unless it is zero.
#[async_trait]
pub trait Pending: InboxStore {
    /// Takes a message over from the broker: stores it as pending in `tx`, in which the caller has claimed the message.
    ///
    /// Stores all fields of `message`, except those that [`PendingMessage`] documents as set by the store. The message
    /// is due after `delay`. What happens then depends on its state:
    ///
    /// - [`Waiting`](PendingState::Waiting): a consumer processes it.
    /// - [`Running`](PendingState::Running): it may crash its process, so [`take`](Self::take) returns it alone.
    /// - [`Dead`](PendingState::Dead): nothing. The store ignores `delay`. If it
    ///   [can block keys](Self::can_block_keys), it keeps [`blocks_key`](PendingMessage::blocks_key), which means
    ///   nothing in the other states.
    ///
    /// Returns `false` and stores nothing if someone holds an unexpired lease on the message. Replaces a lease that
    /// has expired or ended. Until the `retry_after` of a [failed](Self::fail) lease has passed, the store may do
    /// either.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`InboxStore::try_claim`], and
    /// [`ErrorKind::InvalidInput`] if the message is too large for the store.
    async fn park(&self, tx: &mut Self::Tx, message: &PendingMessage, delay: Duration) -> Result<bool>;

    /// Leases at most `limit` due messages to the caller for the duration `lease`, and counts an attempt for each.
    ///
    /// A message is due if it is [`Waiting`](PendingState::Waiting) and its delay has passed, or if it is
    /// [`Running`](PendingState::Running) and its lease has expired. A message with an expired lease may have crashed
    /// its process, so it is returned **alone**, and before the others. The returned messages have their previous
    /// state, so that the caller can distinguish the two cases. Their [`available_at`](PendingMessage::available_at) is
    /// the end of the new lease. If only a few small messages can be returned, and no other call is at work, it returns
    /// them all, up to `limit`. The rest would wait for the next poll.
    ///
    /// Of the messages with the same ordering key, only the one that was parked first can be returned. Discarded
    /// messages do not block their key, and dead letters only after [`block`](Self::block).
    ///
    /// A late commit or a retry can put a message in front of running ones. It is not returned while one of them has an
    /// unexpired lease or is being [settled](Self::settle). When it is returned, their expired leases become invalid.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn take(&self, group: &ConsumerGroup, limit: u32, lease: Duration) -> Result<Vec<PendingMessage>>;

    /// Leases a message that the broker still has, and counts an attempt.
    ///
    /// Implementations look for a record **after** they write the lease, in a statement that sees concurrent commits.
    /// If there is a record, they remove the lease.
    ///
    /// After [`fail`](Self::fail) or [`release`](Self::release), the message stays [`Leased`](PendingState::Leased), so
    /// that it keeps its attempts. It can be acquired again when it is due.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired>;

    /// Deletes a leased message in `tx`, **before** the caller processes it there. Returns its previous state:
    /// [`Running`](PendingState::Running) or [`Leased`](PendingState::Leased).
    ///
    /// Returns `None` if the lease is lost. The caller then does not process the message. Otherwise, nobody else can
    /// lease the message until `tx` ends, even if the lease expires earlier. (A store may allow it if `tx` then cannot
    /// commit.)
    ///
    /// A [`Running`](PendingState::Running) message has a record since it was [parked](Self::park). Sets the time of
    /// this record to the current time, in `tx`, so that it says when the message was processed.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`InboxStore::try_claim`].
    async fn settle(&self, tx: &mut Self::Tx, key: &Key, token: i64) -> Result<Option<PendingState>>;

    /// Renews a lease, which then expires after `lease` from now. Returns whether the lease is still valid. A store
    /// need not shorten a lease.
    ///
    /// Does not wait for other transactions, or for a pool whose connections they use. A lease stays valid while an
    /// open transaction has [settled](Self::settle) its message.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn renew(&self, key: &Key, token: i64, lease: Duration) -> Result<bool>;

    /// Ends a lease after a failed attempt, and stores the error. Returns whether the lease was still valid.
    ///
    /// The message is due again after `retry_after`. If `retry_after` is `None`, the message becomes a dead letter.
    /// Only messages that the store has taken over can become dead letters.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool>;

    /// Ends a lease without counting the attempt. The message is due immediately. Returns whether the lease was still
    /// valid.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn release(&self, key: &Key, token: i64) -> Result<bool>;

    /// Returns which of the ordering `keys` have waiting or running messages, or a dead letter that
    /// [blocks](Self::block) them. Later messages with these keys must wait, so the caller [parks](Self::park) them in
    /// `tx`. The messages that `tx` has parked count too.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`InboxStore::try_claim`].
    async fn blocked_keys(&self, tx: &mut Self::Tx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>>;

    /// Makes a waiting, dead or discarded message due immediately, and resets its attempts to 0. Returns `false` if
    /// there is no such message.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn retry(&self, key: &Key) -> Result<bool>;

    /// Changes the state of a waiting message or a dead letter to [`Discarded`](PendingState::Discarded). Returns
    /// `false` if there is no such message.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn discard(&self, key: &Key) -> Result<bool>;

    /// Returns a pending message with its headers and payload.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>>;

    /// Returns at most `limit` pending messages of a group, **without headers and payloads**, in the order of
    /// [`created_at`](PendingMessage::created_at) and id.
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

    /// [Parks](Self::park) distinct messages of one group, each with its delay, in this order. Returns one answer per
    /// message.
    ///
    /// The default implementations of this and the following methods handle one message at a time. A store that talks
    /// to a remote server should override them.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`park`](Self::park).
    async fn park_batch(&self, tx: &mut Self::Tx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
        let mut parked = Vec::with_capacity(messages.len());
        for &(message, delay) in messages {
            parked.push(self.park(tx, message, delay).await?);
        }
        Ok(parked)
    }

    /// Like [`take`](Self::take), but within the limits of a [`Take`]. These rules specify both methods:
    ///
    /// 1. **One holder per key.** A key is *free* if none of its messages has an unexpired lease or is being settled.
    ///    Only messages of free keys are returned, and the key's other leases become invalid.
    /// 2. **Nothing overtakes.** Of each key, the result has its first message and those that follow without a gap, in
    ///    the order in which they were parked. All are due.
    /// 3. **Nothing waits needlessly.** If the first message of a free key is due, the result is not empty, however the
    ///    transactions that enqueued, took or settled the key's messages have overlapped. A message without a key
    ///    counts as a key of its own. The store may pass over a message that another call has locked.
    /// 4. **Interrupted messages** come first and alone, if [`Take::isolates_interrupted`]. Otherwise, a store may
    ///    treat them as waiting, and should.
    ///
    /// Recommended: choose the first messages of as many keys as fit, in the order in which they became due, and fill
    /// what is left with their followers. So a busy key holds no other up. The cost should not depend on the number of
    /// pending messages. [`MemoryInbox`](crate::MemoryInbox) is the reference.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn take_batch(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
        self.take(group, take.limit, take.lease).await
    }

    /// [Settles](Self::settle) distinct messages. Returns one answer per lease, in the same order. Only the ids and
    /// tokens of the leases matter.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`settle`](Self::settle).
    async fn settle_batch(
        &self,
        tx: &mut Self::Tx,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        let mut settled = Vec::with_capacity(leases.len());
        for lease in leases {
            settled.push(self.settle(tx, &Key::new(group.clone(), lease.id), lease.token).await?);
        }
        Ok(settled)
    }

    /// [Renews](Self::renew) the leases of distinct messages. Returns one answer per lease, in the same order.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
        let mut renewed = Vec::with_capacity(leases.len());
        for lease in leases {
            renewed.push(
                self.renew(&Key::new(group.clone(), lease.id), lease.token, duration)
                    .await?,
            );
        }
        Ok(renewed)
    }

    /// [Releases](Self::release) the leases of distinct messages. Returns one answer per lease, in the same order.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn release_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<Vec<bool>> {
        let mut released = Vec::with_capacity(leases.len());
        for lease in leases {
            released.push(self.release(&Key::new(group.clone(), lease.id), lease.token).await?);
        }
        Ok(released)
    }

    /// Like [`release_batch`](Self::release_batch), but the messages are due after `delay`, and `reason` is stored as
    /// their error. Returns one answer per lease, in the same order.
    ///
    /// The default implementation [fails](Self::fail) each message, so its attempt counts.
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
    ) -> Result<Vec<bool>> {
        let mut postponed = Vec::with_capacity(leases.len());
        for lease in leases {
            let key = Key::new(group.clone(), lease.id);
            postponed.push(self.fail(&key, lease.token, reason, Some(delay)).await?);
        }
        Ok(postponed)
    }

    /// Makes at most `limit` messages due now that were [postponed](Self::postpone_batch) or [parked](Self::park) with
    /// exactly the error `reason`. Returns the times at which they would have been due. A consumer calls this when a
    /// rate limit has room.
    ///
    /// It chooses among the waiting messages that are not due yet, and not before `from`, and should begin with the
    /// earliest. It may pass over those that are locked, or that wait for another with their ordering key. Nothing else
    /// about them changes.
    ///
    /// The default implementation [scans](Self::scan_pending) the group, and [retries](Self::change_batch) the messages
    /// that have no attempts to lose. Stores should use their index of due times.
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

    /// Returns whether the store implements [`block`](Self::block). The default is `false`.
    fn can_block_keys(&self) -> bool {
        false
    }

    /// Like [`fail`](Self::fail) without a retry, but the dead letter keeps its place among the messages with its
    /// ordering key, and holds the later ones back until it is retried or discarded.
    ///
    /// Without a key, and in every other way, it is an ordinary dead letter.
    /// It is read with [`blocks_key`](PendingMessage::blocks_key), and counts in
    /// [`queues`](Self::queues). A store can keep it as a waiting message that is never due.
    ///
    /// # Errors
    ///
    /// Returns driver errors. The default implementation returns [`ErrorKind::Unsupported`].
    async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
        let _ = (key, token, error);
        Err(Error::new(
            ErrorKind::Unsupported,
            "the dead letters of this store cannot block their key",
        ))
    }

    /// Returns whether the store implements [`replace`](Self::replace). The default is `false`.
    fn can_replace(&self) -> bool {
        false
    }

    /// Deletes a pending message in `tx`, and stores `new` in its place if there is one. Returns the previous message,
    /// as `tx` sees it. It may leave out the payload. Timers, schedules and cancels are made of this.
    ///
    /// 1. **Calls take turns**, also if there is no message yet. Each sees what the one before it has committed, or its
    ///    transaction fails. So do a call and an open [`settle`](Self::settle). Only a call that changes nothing,
    ///    because it has found nothing to delete, may miss the message of an overlapping transaction.
    /// 2. **The lease of the previous message is lost** when `tx` commits. The next message with its ordering key can
    ///    run.
    /// 3. **Records stay as they are.** `new` has none, and no ordering key. It is waiting, and has no attempts.
    /// 4. A [`Leased`](PendingState::Leased) message belongs to its broker. It stays, and counts as none. So does a
    ///    message that `tx` has settled.
    ///
    /// Handlers call this method between their own statements, like [`enqueue`](crate::Transactions::enqueue).
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`park`](Self::park). The default implementation returns
    /// [`ErrorKind::Unsupported`].
    async fn replace(
        &self,
        tx: &mut Self::Tx,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        let _ = (tx, key, new);
        Err(replace_unsupported("Pending::replace"))
    }

    /// Calls `wake` soon after another process has committed a due message for `group`, until the future is dropped.
    ///
    /// A call is only a hint, because consumers poll anyway. The store may leave calls out, or make needless ones. It
    /// makes one when it has begun to listen, for the messages before that.
    ///
    /// Returns `Ok` if the store cannot listen, as the default implementation does.
    ///
    /// # Errors
    ///
    /// Returns driver errors. The caller listens again after a pause.
    async fn listen(&self, group: &ConsumerGroup, wake: &(dyn Fn() + Send + Sync)) -> Result<()> {
        let _ = (group, wake);
        Ok(())
    }

    /// Returns the next messages of a group, in the order in which they were parked. Returns fewer than
    /// [`ScanPage::limit`] only if there are no more.
    ///
    /// Reading all pages should take time in proportion to the number of messages. The default implementation calls
    /// [`list_pending`](Self::list_pending), so it has that order, and returns no message whole.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn scan_pending(&self, group: &ConsumerGroup, page: ScanPage<'_>) -> Result<Vec<Scanned>> {
        defaults::pending::scan_pending(self, group, page).await
    }

    /// Calls `visit` once for each message of a group that was created at `since` or later, in any order, and without
    /// headers and payloads. Statistics use this. Implement it only if that is faster than the order of a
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

    /// Changes those of some distinct messages that still [match](Revision::matches) their revision. Returns for each
    /// whether it was changed. Keeps their tokens, and does not wait for messages that consumers are processing.
    ///
    /// Of two overlapping calls that could each change a message, at least one does. So a call must not skip a message
    /// because another one has locked it, unless that one is going to change it.
    ///
    /// The caller passes only states that the change [starts from](PendingChange::starts_from). The default
    /// implementation compares and changes each message in two steps. Stores should do both in one.
    ///
    /// # Errors
    ///
    /// Returns driver errors. The default implementation returns [`ErrorKind::Unsupported`]
    /// for [`PendingChange::Restore`].
    async fn change_batch(
        &self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Revision],
    ) -> Result<Vec<bool>> {
        defaults::pending::change_batch(self, group, change, messages).await
    }

    /// Replaces the headers and the payload of a message, increases its token and [retries](Self::retry) it, in one
    /// step. Its record, and its position among the messages with its ordering key, stay.
    ///
    /// Returns `false` and changes nothing unless the stored message has the state and the token of `repaired`. The
    /// caller passes only waiting, dead and discarded messages.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`park`](Self::park). The default implementation returns
    /// [`ErrorKind::Unsupported`].
    async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
        let _ = repaired;
        Err(defaults::pending::unsupported("replace a payload"))
    }

    /// Returns the `limit` longest queues that have at least two messages, the longest first. If `ordering_key` is
    /// given, looks only at its queue.
    ///
    /// The default implementation [scans](Self::scan_pending) the waiting and running messages.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn queues(&self, group: &ConsumerGroup, ordering_key: Option<&str>, limit: u32) -> Result<Vec<KeyQueue>> {
        defaults::pending::queues(self, group, ordering_key, limit).await
    }
}

/// Says how many messages [`Pending::take_batch`] leases, and for how long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Take {
    /// The maximum number of messages.
    pub limit: u32,
    /// The maximum number of messages with the same ordering key. At least 1.
    pub per_key: u32,
    /// The duration of the leases.
    pub lease: Duration,
    /// The store should add no message once the payloads of those before it have this many bytes. So the first is
    /// always returned, if this is not 0.
    pub bytes: usize,
    /// Whether a message with an expired lease is returned alone, because it may have crashed its process.
    pub isolates_interrupted: bool,
}

impl Take {
    /// Asks for at most `limit` messages, and for one per ordering key.
    pub const fn new(limit: u32, lease: Duration) -> Self {
        Self {
            limit,
            per_key: 1,
            lease,
            bytes: usize::MAX,
            isolates_interrupted: true,
        }
    }

    /// Limits the bytes of the payloads. 0 counts as 1.
    #[must_use]
    pub fn bytes(mut self, bytes: usize) -> Self {
        self.bytes = bytes.max(1);
        self
    }

    /// Says whether a message with an expired lease is returned alone. A relay runs no handler, so it needs no
    /// isolation.
    #[must_use]
    pub const fn isolates_interrupted(mut self, is_isolated: bool) -> Self {
        self.isolates_interrupted = is_isolated;
        self
    }

    /// Asks for up to this many messages per ordering key. 0 counts as 1.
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
