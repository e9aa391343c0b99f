//! Messages and records with either kind of id.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use clap::ValueEnum;
use inbox::{Broker, Committed, Delivery, Fetched, IdSource, Inbox, Message, MessageId, Transactions, async_trait};

use crate::Result;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Ids {
    Random,
    /// By a time up to a second in the past, as from several producers.
    Ordered,
}

impl Ids {
    pub(crate) fn next(self) -> inbox::Result<MessageId> {
        static SENT: AtomicU64 = AtomicU64::new(0);
        let number = SENT.fetch_add(1, Ordering::Relaxed);
        match self {
            Self::Random => MessageId::new(number.to_string()),
            Self::Ordered => {
                let now = UNIX_EPOCH.elapsed().unwrap_or_default();
                let millis = now.as_secs() * 1_000 + u64::from(now.subsec_millis());
                MessageId::ordered(millis - number * 617 % 1_000, number.to_string())
            }
        }
    }

    /// Adds records without a consumer.
    pub(crate) async fn fill<S: Transactions>(self, inbox: &Inbox<S>, records: u32) -> Result {
        const BATCH: u32 = 1_000;
        for _ in 0..records / BATCH {
            let batch: inbox::Result<Vec<Delivery>> = (0..BATCH).map(|_| self.next().map(Delivery::new)).collect();
            let mut batch = batch?;
            batch.sort_by_key(Delivery::id);
            let mut tx = inbox.store().begin().await?;
            inbox.store().try_claim_batch(&mut tx, inbox.group(), &batch).await?;
            inbox.store().commit(tx).await?;
        }
        Ok(())
    }
}

/// Always has new messages.
pub(crate) struct Endless(pub(crate) Ids);

#[async_trait]
impl Broker for Endless {
    type Receipt = ();

    async fn fetch(&self, limit: usize) -> inbox::Result<Vec<Fetched<()>>> {
        let message = |_| Ok(Fetched::new(Message::new(self.0.next()?, []), ()));
        (0..limit).map(message).collect()
    }

    async fn ack(&self, _: Committed<()>) -> inbox::Result<()> {
        Ok(())
    }

    async fn nack(&self, (): &(), _: Duration) -> inbox::Result<()> {
        Ok(())
    }

    async fn extend(&self, (): &()) -> inbox::Result<()> {
        Ok(())
    }

    fn ack_deadline(&self) -> Option<Duration> {
        None
    }

    fn id_source(&self) -> Option<IdSource> {
        None
    }
}
