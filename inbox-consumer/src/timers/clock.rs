//! [`StoreClock`]: reads the store's time, and whether an operator has paused the timers.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::state::{GroupState, INTERVAL_AFTER_REFUSAL, Pause, is_refusal};
use inbox_core::uuid::Uuid;
use inbox_core::{Acquired, ConsumerGroup, Error, ErrorKind, Key, MessageId, Result};
use tokio::time::Instant;

use super::evaluate::EvaluationContext;
use super::slots::Slots;
use crate::engine::store::with_store_timeout;

const LEASE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct StoreClock {
    rejected_at: Option<Instant>,
}

impl StoreClock {
    pub(super) async fn is_paused(&mut self, slots: &Slots<'_>) -> Result<bool> {
        Ok(self.read(slots).await?.is_some_and(|context| context.is_paused))
    }

    pub(super) async fn evaluation_context(&mut self, slots: &Slots<'_>) -> Result<EvaluationContext> {
        match self.read(slots).await? {
            Some(context) => Ok(context),
            None => Ok(EvaluationContext::new(time_from_lease(slots).await?, false)),
        }
    }

    /// Reads the store's time, and whether an operator has paused the timers. One query on the checkpoints table
    /// returns both. Returns `None` if that table is missing or inaccessible, because timers must also work without it.
    async fn read(&mut self, Slots { inbox, .. }: &Slots<'_>) -> Result<Option<EvaluationContext>> {
        let is_rejected = self
            .rejected_at
            .is_some_and(|time| time.elapsed() < INTERVAL_AFTER_REFUSAL);
        if is_rejected {
            return Ok(None);
        }
        match GroupState::of(inbox).pause(Pause::OfTimers).await {
            Ok(read) => Ok(Some(EvaluationContext::new(read.now(), read.since().is_some()))),
            Err(error) if is_refusal(&error) => {
                self.rejected_at = Some(Instant::now());
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

/// Reads the store's clock without the checkpoints table, by acquiring a temporary lease and subtracting its duration
/// from its expiry time.
async fn time_from_lease(slots: &Slots<'_>) -> Result<SystemTime> {
    let failed = || {
        Error::new(
            ErrorKind::Conflict,
            "a lease for reading the store's clock has ended early",
        )
    };
    let key = Key::new(ConsumerGroup::internal(), MessageId::from_uuid(Uuid::new_v4())?);
    let Acquired::Leased(lease) = with_store_timeout(slots.inbox, slots.store.acquire(&key, LEASE)).await? else {
        return Err(failed());
    };
    let leased = with_store_timeout(slots.inbox, slots.store.find_pending(&key)).await?;
    slots.end_lease(&key, lease.token).await?;
    let end = leased.and_then(|leased| leased.available_at).ok_or_else(failed)?;
    Ok(end - LEASE)
}
