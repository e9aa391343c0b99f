//! The handler of all groups.

use std::time::Duration;

use fastrand::Rng;
use inbox::{BoxError, Error, Message, Outbox};
use rustix::process::{Signal, getpid, kill_process};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::early_end::{EarlyEnd, Sequel, Statement, Tolerance};
use crate::lasting::FreezeRequest;
use crate::ledger::Ledger;
use crate::workload::{Behaviour, Event, Group, KEYS, Topic, id_of};

pub(crate) fn event_of(message: &Message) -> Result<Event, BoxError> {
    std::str::from_utf8(&message.payload)?.parse()
}

pub(crate) fn key_of(message: &Message) -> u16 {
    event_of(message).map_or(0, |event| event.key)
}

pub(crate) struct Handler<S> {
    pub(crate) group: Group,
    /// The number of the process within its service.
    pub(crate) process: usize,
    pub(crate) tolerance: Option<Tolerance>,
    /// One per shard, if the group sends invoices.
    pub(crate) outboxes: Vec<Outbox<S>>,
    /// Asks for a crash after an [`EarlyEnd`].
    pub(crate) crash: CancellationToken,
    pub(crate) freeze: FreezeRequest,
}

impl<S: Ledger> Handler<S> {
    /// Writes the effect of a message. With outboxes, it also sends an invoice.
    pub(crate) async fn handle(&self, tx: &mut S::Tx, message: &Message) -> Result<(), BoxError> {
        let mut event = event_of(message)?;
        let (id, behaviour) = (id_of(event.number), event.behaviour(self.group));
        let is_from_broker = message.token == 0;
        // The second attempt also ends a transaction that has taken its message from the store.
        let is_due = matches!(behaviour, Behaviour::EndsEarly) && (is_from_broker || message.attempt == 2);
        let early_end = self.early_end(is_due);
        tracing::info!(?behaviour, ?early_end, message.attempt, is_from_broker, "handling {id}");
        if self.group.is_ordered() {
            S::increment(tx, event.key).await?;
        }
        if let Some(shard) = usize::from(event.key).checked_rem(self.outboxes.len()) {
            event.invoice = fastrand::i64(1..);
            let invoice = self.outboxes[shard]
                .follow_up_as(message, "invoice", event.to_string())
                .subject(Topic::Invoices.name());
            tracing::info!(event.invoice, id = %invoice.message.id, "sending the invoice for {id}");
            self.outboxes[shard]
                .send(tx, invoice.ordering_key(event.key.to_string()))
                .await?;
        }
        if let Some(early_end) = early_end.filter(|end| end.is_before_effect) {
            end::<S>(tx, early_end).await?;
        }
        // The effect comes first, so that a failure has something to undo.
        S::append(tx, self.group, event).await?;
        if !is_from_broker && matches!(self.group, Group::Ordered | Group::Billing) {
            self.freeze.obey()?;
        }
        // Gives faults a chance to hit an open transaction.
        sleep(Duration::from_millis(3)).await;
        if let Some(early_end) = early_end.filter(|end| !end.is_before_effect) {
            end::<S>(tx, early_end).await?;
        }
        // Sometimes also when it comes from the store, which takes another path.
        let is_unlucky = is_from_broker || fastrand::u8(..4) == 0;
        match behaviour {
            Behaviour::FailsOnce if message.attempt <= 1 => Err("the first attempt fails".into()),
            Behaviour::Dies if is_unlucky => Err(Error::poison("this needs an operator").into()),
            Behaviour::Postpones if is_unlucky => Err(Error::postpone(Duration::from_millis(300), "not yet").into()),
            Behaviour::Deadlocks => self.deadlock(tx, event).await,
            _ => Ok(()),
        }
    }

    fn early_end(&self, is_due: bool) -> Option<EarlyEnd> {
        let tolerance = self.tolerance.filter(|_| self.group.may_end_early())?;
        let mut rng = Rng::new();
        // Not always in the next message, so that the batch may also have finished ones.
        let crashes = self.crash.is_cancelled() && rng.bool();
        (is_due || crashes).then(|| tolerance.choose(self.process, crashes, &mut rng))
    }

    async fn deadlock(&self, tx: &mut S::Tx, event: Event) -> Result<(), BoxError> {
        let counters = if event.number % 2 == 0 {
            [KEYS, KEYS + 1]
        } else {
            [KEYS + 1, KEYS]
        };
        let may_continue = self
            .tolerance
            .is_none_or(|it| it.allows(Statement::Rollback, self.process));
        for counter in counters {
            if let Err(error) = S::increment(tx, counter).await {
                tracing::info!("lost a lock: {error}");
                // If the server has rolled back, another process can commit the same message in this time.
                sleep(Duration::from_millis(150)).await;
                // A careless handler ignores the error.
                let is_careless = may_continue && event.luck % 2 == 1;
                return if is_careless { Ok(()) } else { Err(error) };
            }
            sleep(Duration::from_millis(15)).await;
        }
        Ok(())
    }
}

async fn end<S: Ledger>(tx: &mut S::Tx, early_end: EarlyEnd) -> Result<(), BoxError> {
    let ended = S::end_early(tx, early_end.statement).await;
    match early_end.sequel {
        Sequel::Continues => ended,
        Sequel::IgnoresErrors => Ok(()),
        Sequel::Fails => ended.and(Err("the handler fails after it has ended the transaction".into())),
        Sequel::Crashes => Ok(kill_process(getpid(), Signal::KILL)?),
    }
}
