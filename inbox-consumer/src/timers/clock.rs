//! [`StoreClock`]: reads the store's time, and whether the timers may fire.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::state::{GroupState, INTERVAL_AFTER_REFUSAL, TimerState, is_refusal};
use inbox_core::uuid::Uuid;
use inbox_core::{Acquired, ConsumerGroup, Error, ErrorKind, Key, MessageId, Result};
use tokio::time::Instant;

use super::evaluate::EvaluationContext;
use super::slots::Slots;
use crate::engine::leader_lease::end_lease;
use crate::engine::parts::Shard;
use crate::engine::store::with_store_timeout;

const LEASE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct StoreClock {
    rejected_at: Option<Instant>,
}

/// Whether a shard's timers and schedules may fire.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Firing {
    Allowed,
    /// An operator has paused the timers, or a consumer has, because messages are in doubt.
    Paused,
    /// The database may have lost messages that canceled timers, and those messages have yet to run again.
    AwaitsRepair,
}

impl StoreClock {
    pub(super) async fn firing(&mut self, shard: &Shard, slots: &Slots<'_>) -> Result<(Option<TimerState>, Firing)> {
        let state = self.read(slots).await?;
        let firing = firing(shard, state.as_ref());
        Ok((state, firing))
    }

    pub(super) async fn evaluation_context(
        &mut self,
        shard: &Shard,
        slots: &Slots<'_>,
    ) -> Result<(EvaluationContext, Firing)> {
        let (state, firing) = self.firing(shard, slots).await?;
        let now = match state {
            Some(state) => state.now,
            None => time_from_lease(slots).await?,
        };
        Ok((EvaluationContext::new(now, firing == Firing::Paused), firing))
    }

    /// Reads the store's time and the timers' state from the checkpoints table. Returns `None` if that table is missing
    /// or inaccessible, because timers must also work without it.
    async fn read(&mut self, Slots { inbox, .. }: &Slots<'_>) -> Result<Option<TimerState>> {
        let is_rejected = self
            .rejected_at
            .is_some_and(|time| time.elapsed() < INTERVAL_AFTER_REFUSAL);
        if is_rejected {
            return Ok(None);
        }
        match GroupState::of(inbox).timers().await {
            Ok(state) => Ok(Some(state)),
            Err(error) if is_refusal(&error) => {
                self.rejected_at = Some(Instant::now());
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

fn firing(shard: &Shard, state: Option<&TimerState>) -> Firing {
    let Some(state) = state else { return Firing::Allowed };
    shard.gap_check.observe(&state.timeline);
    if state.pause.get().is_some() {
        Firing::Paused
    } else if state.is_repairing || shard.gap_check.is_pending() {
        Firing::AwaitsRepair
    } else {
        Firing::Allowed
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
    end_lease(slots.inbox, slots.store, &key, lease.token).await?;
    let end = leased.and_then(|leased| leased.available_at).ok_or_else(failed)?;
    Ok(end - LEASE)
}
