//! [`Operation`]: a call for one message, which the laws make on the store and on a model.

use std::time::Duration;

use async_trait::async_trait;
use inbox_core::store::change_one;
use inbox_core::{
    Acquired, Error, ErrorKind, Lease, MemoryInbox, MemoryTx, MessageId, Pending, PendingChange, PendingState, Purge,
    Result,
};

use crate::consumer::Consumer;
use crate::context::{Check, Context};
use crate::erased::Tx;
use crate::pending::{ENDED, HOUR, LONG};
use crate::{Fixture, Law};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Process,
    /// With an ordering key or without.
    Park(PendingState, bool),
    /// Takes until nothing is due.
    Take,
    /// Takes one message, whose lease ends at once.
    Interrupt,
    Acquire(Duration),
    Settle,
    Renew,
    Fail(Option<Duration>),
    Release,
    Postpone,
    Block,
    Retry,
    Discard,
    Restore,
    Repair,
    Cancel,
    Forget,
    Purge,
}

/// What an operation has answered.
#[derive(Debug, Clone, Default)]
pub(crate) struct Answer {
    pub(crate) has_worked: bool,
    /// In the order of their ids.
    pub(crate) leases: Vec<Lease>,
}

impl Answer {
    /// Leaves out the tokens, which differ between stores.
    pub(crate) fn comparable(&self) -> (bool, Vec<(MessageId, u32)>) {
        (
            self.has_worked,
            self.leases.iter().map(|lease| (lease.id, lease.attempt)).collect(),
        )
    }
}

/// What is stored of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stored {
    has_record: bool,
    pub(crate) state: Option<PendingState>,
    attempts: u32,
    is_repaired: bool,
}

const REPAIRED: &[u8] = b"repaired";

/// A consumer of a new [`MemoryInbox`].
pub(crate) async fn model(group: &str) -> Check<Consumer> {
    struct Model(MemoryInbox);

    #[async_trait]
    impl Fixture for Model {
        type Store = MemoryInbox;

        async fn connect(&self) -> Result<MemoryInbox> {
            Ok(self.0.clone())
        }

        async fn write_effect(&self, _: &MemoryInbox, _: &mut MemoryTx, _: &str) -> Result<()> {
            Ok(())
        }

        async fn count_effects(&self, _: &str) -> Result<u64> {
            Ok(0)
        }
    }
    Context::new(crate::run::erase(Model(MemoryInbox::new())), false)
        .without_bystander()
        .consumer(group)
        .await
}

impl Consumer {
    /// Returns the operations that the store lacks, or does in another permitted way than the model.
    pub(crate) async fn lacking(&self) -> Check<Vec<Operation>> {
        let (probe, id) = (self.of_group("probe"), self.cx.new_id());
        let (store, message) = (probe.pending()?, probe.message(id, PendingState::Waiting));
        probe.park(std::slice::from_ref(&message), Duration::ZERO).await?;
        let lease = probe.take_only(id, LONG).await?;
        probe.postpone_batch(&[lease], HOUR, &[true]).await?;
        let is_unsupported = |result: Result<bool>| result.is_err_and(|error| error.kind() == ErrorKind::Unsupported);
        let lacking = [
            (Operation::Postpone, probe.stored(id).await?.attempts > 0),
            (Operation::Block, !store.can_block_keys()),
            (Operation::Cancel, !store.can_replace()),
            (Operation::Repair, is_unsupported(store.repair(&message).await)),
            (
                Operation::Restore,
                is_unsupported(change_one(store, &message.key(), PendingChange::Restore).await),
            ),
            (Operation::Purge, self.cx.fixture().cannot(Law::Purge).is_some()),
        ];
        Ok(lacking
            .into_iter()
            .filter(|(_, lacks)| *lacks)
            .map(|(operation, _)| operation)
            .collect())
    }

    pub(crate) async fn stored(&self, id: MessageId) -> Check<Stored> {
        let (store, key) = (self.pending()?, self.key(id));
        let pending = self.cx.retry(|| store.find_pending(&key)).await?;
        Ok(Stored {
            has_record: self.find(id).await?.is_some(),
            state: pending.as_ref().map(|pending| pending.state),
            attempts: pending.as_ref().map_or(0, |pending| pending.message.attempt),
            is_repaired: pending.is_some_and(|pending| pending.message.payload == REPAIRED),
        })
    }

    /// Makes one attempt for the message and the token of `lease`. A transaction stays open for `pause`.
    pub(crate) async fn perform(&self, operation: Operation, lease: Lease, pause: Duration) -> Result<Answer> {
        let store = self
            .store
            .pending()
            .ok_or_else(|| Error::new(ErrorKind::Unsupported, "no pending messages"))?;
        let (key, token, mut leases) = (self.key(lease.id), lease.token, Vec::new());
        let has_worked = match operation {
            Operation::Process | Operation::Park(..) | Operation::Settle | Operation::Cancel => {
                let mut tx = self.store.begin().await?;
                let has_worked = self.write(store, &mut tx, operation, lease).await;
                if !matches!(has_worked, Ok(true)) {
                    // The database may have ended the transaction already.
                    let _ = self.store.rollback(tx).await;
                    return has_worked.map(|_| Answer::default());
                }
                if !pause.is_zero() {
                    tokio::time::sleep(pause).await;
                }
                self.store.commit(tx).await.map(|()| true)?
            }
            Operation::Take | Operation::Interrupt => {
                leases = self.take_all(store, operation == Operation::Interrupt).await?;
                !leases.is_empty()
            }
            Operation::Acquire(duration) => {
                if let Acquired::Leased(lease) = store.acquire(&key, duration).await? {
                    leases.push(lease);
                }
                !leases.is_empty()
            }
            Operation::Renew => store.renew(&key, token, LONG).await?,
            Operation::Fail(retry_after) => store.fail(&key, token, "it failed", retry_after).await?,
            Operation::Release => store.release(&key, token).await?,
            Operation::Postpone => store.postpone_batch(&self.group, &[lease], "not yet", HOUR).await? == [true],
            Operation::Block => store.block(&key, token, "it failed").await?,
            Operation::Retry => store.retry(&key).await?,
            Operation::Discard => store.discard(&key).await?,
            Operation::Restore => change_one(store, &key, PendingChange::Restore).await?,
            Operation::Repair => match store.find_pending(&key).await? {
                Some(mut seen) if PendingChange::Retry.applies_to(&seen) => {
                    seen.message.payload = REPAIRED.into();
                    store.repair(&seen).await?
                }
                _ => false,
            },
            Operation::Forget => self.store.forget(&key).await?,
            Operation::Purge => {
                // Some stores measure time in milliseconds.
                tokio::time::sleep(Duration::from_millis(2)).await;
                while self
                    .store
                    .purge(&Purge::everything().of_group(self.group.clone()))
                    .await?
                    .more
                {}
                true
            }
        };
        Ok(Answer { has_worked, leases })
    }

    async fn write(
        &self,
        store: &dyn Pending<Tx = Tx>,
        tx: &mut Tx,
        operation: Operation,
        lease: Lease,
    ) -> Result<bool> {
        let (id, key) = (lease.id, self.key(lease.id));
        Ok(match operation {
            Operation::Cancel => store.replace(tx, &key, None).await?.is_some(),
            Operation::Settle => match store.settle(tx, &key, lease.token).await? {
                Some(PendingState::Leased) => self.try_claim(tx, id.into()).await?.is_new(),
                settled => settled.is_some(),
            },
            Operation::Park(state, has_key) => {
                let mut message = self.message(id, state);
                message.ordering_key = has_key.then(|| "key".into());
                self.try_claim(tx, id.into()).await?.is_new() && store.park(tx, &message, Duration::ZERO).await?
            }
            _ => self.try_claim(tx, id.into()).await?.is_new(),
        })
    }

    async fn take_all(&self, store: &dyn Pending<Tx = Tx>, is_interrupted: bool) -> Result<Vec<Lease>> {
        let mut leases: Vec<Lease> = Vec::new();
        loop {
            let taken = match store
                .take(&self.group, 10, if is_interrupted { ENDED } else { LONG })
                .await
            {
                Err(error) if error.is_retryable() && !leases.is_empty() => continue,
                taken => taken?,
            };
            leases.extend(taken.iter().map(|taken| taken.message.lease()));
            if taken.is_empty() || is_interrupted || leases.len() > 100 {
                leases.sort_by_key(|lease| lease.id);
                return Ok(leases);
            }
        }
    }
}

/// A lease that nobody has.
pub(crate) const fn no_lease(id: MessageId) -> Lease {
    Lease {
        id,
        token: 1,
        attempt: 0,
    }
}
