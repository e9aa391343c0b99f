//! [`Consumer`] helpers for testing pending messages.

use std::fmt;
use std::time::Duration;

use inbox_core::store::change_one;
use inbox_core::store::internal::only;
use inbox_core::{
    Acquired, AfterUpdate, LaneQuota, Lease, Message, MessageId, Pending, PendingChange, PendingMessage, PendingState,
    Take, Taken, Update,
};

use crate::consumer::Consumer;
use crate::context::{Check, Problem, expect};
use crate::erased::Tx;

pub(crate) const HOUR: Duration = Duration::from_secs(60 * 60);

/// A lease duration that outlasts any test.
pub(crate) const LONG: Duration = Duration::from_secs(24 * 60 * 60);

/// A lease duration of zero, for leases that expire immediately.
pub(crate) const EXPIRED: Duration = Duration::ZERO;

/// A store call that returns whether it changed a message.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Change {
    Renew(Lease),
    /// Counts a failed attempt. The message is due after the delay, or else becomes a dead letter.
    Fail(Lease, Option<Duration>),
    Release(Lease),
    Block(Lease),
    Retry(MessageId),
    Discard(MessageId),
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Renew(Lease { id, token, .. }) => write!(f, "renewed lease {token} of message {id}"),
            Self::Fail(Lease { id, token, .. }, retry_after) => {
                write!(
                    f,
                    "reported that message {id} failed under lease {token}; retry after {retry_after:?}"
                )
            }
            Self::Release(Lease { id, token, .. }) => write!(f, "released lease {token} of message {id}"),
            Self::Block(Lease { id, token, .. }) => {
                write!(f, "made message {id} block its ordering key under lease {token}")
            }
            Self::Retry(id) => write!(f, "retried message {id}"),
            Self::Discard(id) => write!(f, "discarded message {id}"),
        }
    }
}

impl Consumer {
    /// Returns the store's implementation of [`Pending`].
    pub(crate) fn pending(&self) -> Check<&dyn Pending<Tx = Tx>> {
        let expected = "`Transactions::pending` to return the store on every call";
        self.store.pending().ok_or_else(|| Problem::new(expected, "None"))
    }

    /// Creates a message to park. Its payload is its id.
    pub(crate) fn message(&self, id: MessageId, state: PendingState) -> PendingMessage {
        PendingMessage::new(self.group.clone(), Message::new(id, id.to_string()), state)
    }

    /// Builds one message for each ordering key in `keys`, with a new id and the `Waiting` state. Stores nothing.
    pub(crate) fn messages(&self, keys: &[Option<&str>]) -> Vec<PendingMessage> {
        let message = |key: Option<&str>| {
            let mut message = self.message(self.cx.new_id(), PendingState::Waiting);
            message.ordering_key = key.map(String::from);
            message
        };
        keys.iter().copied().map(message).collect()
    }

    /// Like [`messages`](Self::messages), but builds one message for each of `lanes`, all with the same ordering key.
    pub(crate) fn messages_in(&self, lanes: &[&str], key: Option<&str>) -> Vec<PendingMessage> {
        let mut messages = self.messages(&vec![key; lanes.len()]);
        for (message, &lane) in messages.iter_mut().zip(lanes) {
            message.lane = lane.into();
        }
        messages
    }

    /// Claims messages and stores them as pending messages, in one transaction if they fit.
    pub(crate) async fn park(&self, messages: &[PendingMessage], delay: Duration) -> Check {
        for batch in self.cx.batches(messages) {
            let mut tx = self.begin().await?;
            for message in batch {
                self.claim_new(&mut tx, message.message.id).await?;
                self.park_in(&mut tx, message, delay, true).await?;
            }
            self.commit(tx).await?;
        }
        Ok(())
    }

    /// Claims messages and stores them as pending messages, up to 300 per call and transaction.
    pub(crate) async fn park_all(&self, messages: &[(&PendingMessage, Duration)]) -> Check {
        for batch in messages.chunks(self.cx.clamp_batch(300)) {
            let mut tx = self.begin().await?;
            self.park_batch(&mut tx, batch, &vec![true; batch.len()]).await?;
            self.commit(tx).await?;
        }
        Ok(())
    }

    /// Stores a pending message in `tx`, and checks that `park_batch` returns `expected`.
    pub(crate) async fn park_in(
        &self,
        tx: &mut Tx,
        message: &PendingMessage,
        delay: Duration,
        expected: bool,
    ) -> Check {
        let (id, state) = (message.message.id, message.state);
        self.cx
            .step(format!("parked message {id} as {state:?}, due after {delay:?}"));
        let parked = self.pending()?.park_batch(tx, &[(message, delay)]).await?;
        expect(
            parked == [expected],
            format!("`park_batch` to return [{expected}]"),
            format!("{parked:?}"),
        )
    }

    pub(crate) async fn take(&self, limit: u32, lease: Duration) -> Check<Vec<PendingMessage>> {
        self.take_batch(Take::new(limit, lease)).await
    }

    pub(crate) async fn take_batch(&self, take: Take) -> Check<Vec<PendingMessage>> {
        Ok(self.dequeue(&take).await?.messages)
    }

    pub(crate) async fn dequeue(&self, take: &Take) -> Check<Taken> {
        let store = self.pending()?;
        self.cx.retry(|| store.take_batch(&self.group, take)).await
    }

    pub(crate) async fn lanes(&self, before: Option<&str>, limit: u32) -> Check<Vec<String>> {
        let store = self.pending()?;
        self.cx.step(format!("listed up to {limit} lanes before {before:?}"));
        self.cx.retry(|| store.lanes(&self.group, before, limit)).await
    }

    /// Checks that the group has exactly these named lanes.
    pub(crate) async fn expect_lanes(&self, expected: &[&str]) -> Check {
        let got = self.lanes(None, 100).await?;
        expect(got == expected, format!("the lanes {expected:?}"), format!("{got:?}"))
    }

    /// Claims messages, and stores them as pending messages with one `park_batch` call. Checks that the call returns
    /// `expected`.
    pub(crate) async fn park_batch(
        &self,
        tx: &mut Tx,
        messages: &[(&PendingMessage, Duration)],
        expected: &[bool],
    ) -> Check {
        let mut ids: Vec<MessageId> = messages.iter().map(|(parked, _)| parked.message.id).collect();
        ids.sort_unstable();
        self.claim_batch(tx, &ids).await?;
        self.cx.step("parked the messages with `park_batch`");
        expect_same(&self.pending()?.park_batch(tx, messages).await?, expected)
    }

    /// Settles messages with one `settle_batch` call and checks its results.
    pub(crate) async fn settle_batch(&self, tx: &mut Tx, leases: &[Lease], expected: &[Option<PendingState>]) -> Check {
        self.cx.step(format!("settled a batch of {} messages", leases.len()));
        expect_same(&self.pending()?.settle_batch(tx, &self.group, leases).await?, expected)
    }

    /// Renews leases with one `renew_batch` call and checks its results.
    pub(crate) async fn renew_batch(&self, leases: &[Lease], expected: &[bool]) -> Check {
        let store = self.pending()?;
        self.cx.step(format!("renewed a batch of {} leases", leases.len()));
        expect_same(
            &self.cx.retry(|| store.renew_batch(&self.group, leases, LONG)).await?,
            expected,
        )
    }

    /// Calls `update_batch` and checks its results.
    pub(crate) async fn update_batch(&self, updates: &[Update], expected: &[bool]) -> Check {
        let store = self.pending()?;
        let effects: Vec<_> = updates
            .iter()
            .map(|update| (update.id.to_string(), update.then))
            .collect();
        self.cx.step(format!("called `update_batch` with {effects:?}"));
        expect_same(
            &self.cx.retry(|| store.update_batch(&self.group, updates)).await?,
            expected,
        )
    }

    /// Releases leases with one `update_batch` call and checks its results.
    pub(crate) async fn release_batch(&self, leases: &[Lease], expected: &[bool]) -> Check {
        let updates: Vec<Update> = leases.iter().copied().map(Update::release).collect();
        self.update_batch(&updates, expected).await
    }

    /// Settles (completes) running messages in a new transaction and commits it.
    pub(crate) async fn settle_all(&self, leases: &[Lease]) -> Check {
        let mut tx = self.begin().await?;
        self.settle_batch(&mut tx, leases, &vec![Some(PendingState::Running); leases.len()])
            .await?;
        self.commit(tx).await
    }

    /// Dequeues up to 10 messages and checks that they are exactly `ids`, in any order. Returns their leases in the
    /// order of `ids`.
    pub(crate) async fn take_these(&self, ids: &[MessageId], lease: Duration) -> Check<Vec<Lease>> {
        self.cx.step(format!(
            "dequeued the due messages of group {}, with a lease of {lease:?}",
            self.group
        ));
        Ok(leases_of(&exactly(ids, &self.take(10, lease).await?)?))
    }

    /// Dequeues once, and checks that the messages are exactly `ids`, in any order. Returns them in the order of `ids`.
    pub(crate) async fn take_exactly(&self, ids: &[MessageId], take: Take) -> Check<Vec<PendingMessage>> {
        self.cx.step(describe_take(&take));
        exactly(ids, &self.take_batch(take).await?)
    }

    /// Dequeues due messages, checks that `id` is the only one, and returns its lease.
    pub(crate) async fn take_only(&self, id: MessageId, lease: Duration) -> Check<Lease> {
        Ok(self.take_these(&[id], lease).await?[0])
    }

    pub(crate) async fn acquire(&self, id: MessageId, lease: Duration) -> Check<Acquired> {
        let (store, key) = (self.pending()?, self.key(id));
        self.cx.retry(|| store.acquire(&key, lease)).await
    }

    /// Acquires a lease on a message, and checks that no other consumer holds one.
    pub(crate) async fn lease(&self, id: MessageId, lease: Duration) -> Check<Lease> {
        self.cx.step(format!("acquired a lease of {lease:?} on message {id}"));
        match self.acquire(id, lease).await? {
            Acquired::Leased(lease) => Ok(lease),
            other => Err(Problem::new("Leased", format!("{other:?}"))),
        }
    }

    /// Settles (completes) a message in `tx` and checks that `settle_batch` returns `expected`.
    pub(crate) async fn settle(&self, tx: &mut Tx, lease: Lease, expected: Option<PendingState>) -> Check {
        self.cx
            .step(format!("settled message {} under lease {}", lease.id, lease.token));
        let settled = self.pending()?.settle_batch(tx, &self.group, &[lease]).await?;
        expect(
            settled == [expected],
            format!("`settle_batch` to return [{expected:?}]"),
            format!("{settled:?}"),
        )
    }

    /// Applies `change` and checks that the store returns `expected`.
    pub(crate) async fn change(&self, change: Change, expected: bool) -> Check {
        let (store, key) = (self.pending()?, |id| self.key(id));
        let update = |update| async move { only(store.update_batch(&self.group, &[update]).await?) };
        self.cx.step(change.to_string());
        let call = || async {
            match change {
                Change::Renew(lease) => only(store.renew_batch(&self.group, &[lease], LONG).await?),
                Change::Fail(lease, retry) => update(failure(lease, due_or_dead(retry))).await,
                Change::Release(lease) => update(Update::release(lease)).await,
                Change::Block(lease) => update(failure(lease, AfterUpdate::Block)).await,
                Change::Retry(id) => change_one(store, &key(id), PendingChange::Retry).await,
                Change::Discard(id) => change_one(store, &key(id), PendingChange::Discard).await,
            }
        };
        let changed = self.cx.retry(call).await?;
        expect(changed == expected, format!("the call to return {expected}"), changed)
    }

    /// Checks that `lease` is no longer valid: the store must refuse to renew or release it, and to fail or complete
    /// its message.
    pub(crate) async fn expect_lost(&self, lease: Lease) -> Check {
        for change in [Change::Renew(lease), Change::Fail(lease, None), Change::Release(lease)] {
            self.change(change, false).await?;
        }
        let mut tx = self.begin().await?;
        self.settle(&mut tx, lease, None).await?;
        self.rollback(tx).await
    }

    pub(crate) async fn find_pending(&self, id: MessageId) -> Check<Option<PendingMessage>> {
        let (store, key) = (self.pending()?, self.key(id));
        self.cx.step(format!("looked up the pending message {id}"));
        self.cx.retry(|| store.find_pending(&key)).await
    }

    /// Looks up a pending message, and checks its state and its number of attempts.
    pub(crate) async fn expect_pending(
        &self,
        id: MessageId,
        state: PendingState,
        attempts: u32,
    ) -> Check<PendingMessage> {
        let found = self.find_pending(id).await?;
        let found = found.ok_or_else(|| Problem::new("a pending message", "none"))?;
        let got = (found.state, found.message.attempt);
        expect(
            got == (state, attempts),
            format!("{state:?} after {attempts} attempt(s)"),
            format!("{:?} after {} attempt(s)", got.0, got.1),
        )?;
        Ok(found)
    }

    pub(crate) async fn expect_not_pending(&self, id: MessageId) -> Check {
        let found = self.find_pending(id).await?;
        expect(found.is_none(), "no pending message", format!("{found:?}"))
    }
}

/// Returns the update that counts a failed attempt.
pub(crate) fn failure(lease: Lease, then: AfterUpdate) -> Update {
    Update::new(lease, then).attempts(lease.attempt + 1).error("it failed")
}

pub(crate) fn due_or_dead(retry_after: Option<Duration>) -> AfterUpdate {
    retry_after.map_or(AfterUpdate::Dead, AfterUpdate::Due)
}

/// Requests up to 10 messages from `lanes`, without quotas.
pub(crate) fn from_lanes(lanes: &[&str], lease: Duration) -> Take {
    Take::new(10, lease).lanes(lanes.iter().map(|&lane| LaneQuota::new(lane, u32::MAX)))
}

/// Describes a dequeue as a step of a test.
pub(crate) fn describe_take(take: &Take) -> String {
    let Take {
        limit, per_key, lease, ..
    } = take;
    let lanes: Vec<_> = take.lanes.iter().map(|lane| (&lane.lane, lane.quota)).collect();
    format!("dequeued up to {limit} messages, {per_key} per ordering key, for {lease:?}, with the quotas {lanes:?}")
}

/// Checks that `taken` has exactly the messages `ids`, and returns them in that order.
fn exactly(ids: &[MessageId], taken: &[PendingMessage]) -> Check<Vec<PendingMessage>> {
    let find = |id: &MessageId| taken.iter().find(|taken| taken.message.id == *id).cloned();
    let found: Option<Vec<PendingMessage>> = ids.iter().map(find).collect();
    let problem = || {
        Problem::new(
            format!("the messages {}", list(ids)),
            format!("the messages {}", list(&ids_of(taken))),
        )
    };
    found.filter(|found| found.len() == taken.len()).ok_or_else(problem)
}

pub(crate) fn ids_of(messages: &[PendingMessage]) -> Vec<MessageId> {
    messages.iter().map(|pending| pending.message.id).collect()
}

pub(crate) fn leases_of(messages: &[PendingMessage]) -> Vec<Lease> {
    messages.iter().map(|pending| pending.message.lease()).collect()
}

pub(crate) fn list(ids: &[MessageId]) -> String {
    let ids: Vec<String> = ids.iter().map(MessageId::to_string).collect();
    format!("[{}]", ids.join(", "))
}

pub(crate) fn expect_same<T: PartialEq + fmt::Debug>(got: &[T], expected: &[T]) -> Check {
    expect(got == expected, format!("{expected:?}"), format!("{got:?}"))
}
