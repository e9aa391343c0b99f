//! Steps of a store's clock, and what an operator does after one.

use std::time::{Duration, SystemTime};

use fastrand::Rng;
use inbox::operators::TimerRequest;
use inbox::{Inbox, PendingChange, PendingFilter, PendingState};

use crate::ledger::Ledger;

/// Far longer than the test waits for an effect, and far shorter than the age of the records that it purges.
pub(crate) const LONGEST_STEP: Duration = Duration::from_secs(600);

/// After a step up to this, the work continues in time without an operator.
pub(crate) const SHORT_STEP: Duration = Duration::from_secs(30);

/// Consumers warn within this time that the clock has gone back.
pub(crate) const NOTICE_OF_STEP: Duration = Duration::from_secs(12);

pub(crate) fn choose_step(rng: &mut Rng) -> Duration {
    let longest = if rng.u8(..3) == 0 { SHORT_STEP } else { LONGEST_STEP }.as_secs();
    Duration::from_secs(rng.u64(longest / 2..longest))
}

/// Frees the messages and timers that were written while the clock was ahead. Those would be late by the step.
pub(crate) async fn follow_runbook<S: Ledger>(inbox: &Inbox<S>) -> inbox::Result<()> {
    let soon = SystemTime::now() + SHORT_STEP;
    let waiting = PendingFilter::new().state(PendingState::Waiting);
    let late = inbox.select(&waiting.due_before(soon + LONGEST_STEP)).await?;
    inbox.apply(PendingChange::Retry, &late, |_| ()).await?;
    for timer in inbox.timers(usize::MAX, usize::MAX).await? {
        if timer.schedule.is_none() && timer.next > soon {
            inbox.request_timer(&timer.name, TimerRequest::Run).await?;
        }
    }
    Ok(())
}
