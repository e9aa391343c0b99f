//! Fires timers and schedules: each consumer and relay takes due [slots](inbox_core::for_consumers::timers::Slot), and enqueues
//! their messages in the transaction that changes them. So no process leads, and none can fire a slot twice.

#[cfg(feature = "cron")]
mod cron;
mod firing;
mod schedule;
mod slots;

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::{self, answer, meter};
use inbox_core::{Error, PendingMessage, Result, RetryPolicy, Take, Transactions};
use tokio::time::{Instant, sleep};

use self::firing::Firing;
pub(crate) use self::firing::is_run;
pub use self::schedule::{Missed, Schedule};
use self::slots::Committed;
pub(crate) use self::slots::Slots;
use crate::broker::Broker;
use crate::parts::Parts;

/// A crash delays the slots that its process has taken by this much.
const LEASE: Duration = Duration::from_secs(10);
const BATCH: u32 = 100;

/// Most groups have no timers, so a consumer asks this rarely until it has seen one.
const POLL_WITHOUT_TIMERS: Duration = Duration::from_secs(2);

/// How often a consumer compares its schedules with the stored ones. So the last deployment wins.
const DECLARE_INTERVAL: Duration = Duration::from_secs(60);

/// A schedule is deleted when consumers that do not declare it have passed it on this often, for about an hour.
const PASSES: u32 = 2_400;
const PASS_PAUSE: RetryPolicy = RetryPolicy::never().with_pauses(Duration::from_secs(1), Duration::from_secs(1));

/// The pause after an error that does not pass by itself.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(60);

/// Fires the timers of one shard, in an endless loop. Only the first shard has the schedules.
pub(crate) async fn keep_firing<B: Broker, S: Transactions>(parts: Arc<Parts<B, S>>, position: usize) {
    let (shard, options) = (&parts.shards[position], &parts.options);
    let schedules = if position == 0 { &options.schedules[..] } else { &[] };
    let Some(slots) = Slots::of(&shard.inbox, schedules) else {
        return;
    };
    let Ok(of_slots) = shard.inbox.for_group(slots.group.clone()) else {
        return;
    };
    let mut was_set = for_consumers::wakeups(&of_slots);
    let mut has_timers = !schedules.is_empty();
    let mut next_declaration = Instant::now();
    loop {
        let round = async {
            if next_declaration <= Instant::now() {
                slots.declare().await?;
                next_declaration = Instant::now() + DECLARE_INTERVAL;
            }
            fire_due(&slots, &parts.lateness).await
        };
        let is_working = shard.health.is_available() && !shard.pause.is_on();
        let taken = if is_working { round.await } else { Ok(0) };
        meter::lateness(shard.inbox.group(), parts.lateness.current());
        match taken {
            Ok(1..) => {
                has_timers = true;
                // A store that never waits would otherwise keep the thread.
                tokio::task::yield_now().await;
            }
            Err(error) if !error.is_retryable() => {
                tracing::warn!(group = %shard.inbox.group(), error = format!("{error:#}"), "cannot fire timers; trying again later");
                sleep(PAUSE_AFTER_REFUSAL).await;
            }
            _ if has_timers => sleep(options.poll_interval).await,
            _ => {
                let pause = options.poll_interval.max(POLL_WITHOUT_TIMERS);
                has_timers = matches!(tokio::time::timeout(pause, was_set.changed()).await, Ok(Ok(())));
            }
        }
    }
}

/// Fires some due slots, and returns how many it has taken.
async fn fire_due<S: Transactions>(slots: &Slots<'_, S>, lateness: &Lateness) -> Result<usize> {
    let take = Take::new(BATCH, LEASE).bytes(4 << 20).isolates_interrupted(false);
    let rows = answer(slots.inbox, slots.store.take_batch(&slots.group, take)).await?;
    let (taken, mut firings) = (rows.len(), Vec::new());
    for row in rows {
        let now = row.available_at.map_or(row.created_at, |end| end - LEASE);
        match slots.plan(row.clone(), now).await {
            Ok(Some(firing)) => firings.push(firing),
            Ok(None) if row.message.attempt > PASSES => {
                let (group, schedule) = (slots.inbox.group(), &row.message.original_id);
                tracing::info!(%group, schedule, "removing a schedule that no consumer has declared for an hour");
                firings.push(Firing::delete(row));
            }
            Ok(None) => {
                let why = "it waits for a consumer that declares it, and is removed after an hour without one";
                give_back(slots, &row, why, PASS_PAUSE.pause_after(1)).await?;
            }
            Err(error) => fail(slots, &row, &error).await?,
        }
    }
    for firing in &firings {
        lateness.note(firing.lateness);
    }
    while !firings.is_empty() {
        match slots.commit(&firings).await {
            Ok(Committed::All) => break,
            Ok(Committed::NoneBecauseOf(place)) => drop(firings.remove(place)),
            // One at a time, so that one slot holds no other up.
            Err(_) => {
                for firing in firings.drain(..) {
                    if let Err(error) = slots.commit(slice::from_ref(&firing)).await {
                        fail(slots, &firing.seen, &error).await?;
                    }
                }
            }
        }
    }
    Ok(taken)
}

async fn fail<S: Transactions>(slots: &Slots<'_, S>, row: &PendingMessage, error: &Error) -> Result<()> {
    if error.is_retryable() {
        return give_back(slots, row, &error.details(), PASS_PAUSE.pause_after(1)).await;
    }
    let (group, timer) = (slots.inbox.group(), &row.message.original_id);
    tracing::warn!(%group, timer, error = format!("{error:#}"), "cannot fire the timer; trying again later");
    give_back(slots, row, &error.details(), PAUSE_AFTER_REFUSAL).await
}

async fn give_back<S: Transactions>(
    slots: &Slots<'_, S>,
    row: &PendingMessage,
    why: &str,
    pause: Duration,
) -> Result<()> {
    let key = row.key();
    answer(slots.inbox, slots.store.fail(&key, row.message.token, why, Some(pause)))
        .await
        .map(drop)
}

/// The greatest lateness that a consumer has seen, for as long as no later look at its slot would have renewed it.
#[derive(Default)]
pub(crate) struct Lateness(parking_lot::Mutex<Option<(Duration, Instant)>>);

impl Lateness {
    fn note(&self, lateness: Duration) {
        if lateness > self.current() {
            let lasts = (lateness / 2).clamp(firing::FIRST_LOOK, firing::LONGEST_PAUSE) + LEASE;
            *self.0.lock() = Some((lateness, Instant::now() + lasts));
        }
    }

    fn current(&self) -> Duration {
        let current = self.0.lock().filter(|(_, until)| Instant::now() < *until);
        current.map_or(Duration::ZERO, |(lateness, _)| lateness)
    }
}
