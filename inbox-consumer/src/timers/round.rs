//! A *round*: the leader takes the slots that are due first, and fires them in the order of their times.

use std::slice;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, stream};
use inbox_core::for_consumers::meter;
use inbox_core::for_consumers::timers::{Content, Slot};
use inbox_core::store::internal::fitting;
use inbox_core::{Error, PendingMessage, Result, RetryPolicy, Take};

use super::firing::Firing;
use super::requests::Request;
use super::slots::{Slots, Stored};
use crate::engine::store::with_store_timeout;
use crate::timers::schedule::Times;

/// It is shorter than the leadership's, so after a crash, the next process finds these slots again before it goes on.
const LEASE: Duration = Duration::from_secs(3);
const BATCH: u32 = 100;

/// So many pointers are followed at the same time.
const LOOKS: usize = 2;

/// A schedule is deleted when no visit has come while it was passed on this often, for about an hour.
const PASSES: u32 = 2_400;
/// These take longer than a process needs to notice that a shard has become the home.
const PASSES_IN_A_FORMER_HOME: u32 = 10;
const PASS_PAUSE: RetryPolicy = RetryPolicy::never().with_pauses(Duration::from_secs(1), Duration::from_secs(1));

/// The pause after an error that does not pass by itself.
pub(super) const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Round {
    pub(super) taken: usize,
    pub(super) lateness: Duration,
    /// Whether it has met a schedule that this consumer declares, for example with an operator's request.
    pub(super) calls_for_a_visit: bool,
}

/// Where the schedules are visited.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Visits {
    Here,
    InAnotherShard,
    /// A shard is down, so a slot without visits may still be declared.
    Nowhere,
}

impl Slots<'_> {
    pub(super) async fn fire_due(&self, visits: Visits) -> Result<Round> {
        let slots = u32::try_from(fitting(self.inbox.store(), BATCH as usize)).unwrap_or(BATCH);
        let take = Take::new(slots, LEASE).bytes(4 << 20).isolates_interrupted(false);
        let taken = with_store_timeout(self.inbox, self.store.take_batch(&self.group, take)).await?;
        let mut round = Round {
            taken: taken.len(),
            ..Round::default()
        };
        let rows = self.gather_requests_among(taken).await?;
        let plans: Vec<_> = rows.iter().map(|row| self.plan(row, taken_at(row))).collect();
        let plans: Vec<_> = stream::iter(plans).buffered(LOOKS).collect().await;
        let mut firings = Vec::new();
        for (row, plan) in rows.iter().zip(plans) {
            match plan {
                Ok(Some(firing)) => firings.push(firing),
                Ok(None) if visits == Visits::Nowhere => self.keep_without_a_pass(row).await?,
                Ok(None) if !self.declares(row) => self.pass_on_undeclared(row).await?,
                Ok(None) if visits == Visits::InAnotherShard => self.pass_on_moved(row).await?,
                Ok(None) => {
                    round.calls_for_a_visit = true;
                    self.give_back(row, "", PASS_PAUSE.pause_after(1)).await?;
                }
                Err(error) => self.fail(row, &error).await?,
            }
        }
        round.lateness = firings.iter().map(|firing| firing.lateness).max().unwrap_or_default();
        firings.sort_by_cached_key(Firing::position);
        self.commit_what_is_unchanged(firings).await?;
        Ok(round)
    }

    /// Returns the other slots.
    async fn gather_requests_among(&self, mut rows: Vec<PendingMessage>) -> Result<Vec<PendingMessage>> {
        let mut requests = Vec::new();
        rows.retain(|row| Request::of(row).map(|request| requests.push(request)).is_none());
        // A request for now must not count as one for later, even if the clock has stepped back.
        let time = |request: &Request| taken_at(&request.seen).max(request.seen.created_at);
        let Some(now) = requests.iter().map(time).max() else {
            return Ok(rows);
        };
        if self.gather(&requests, now).await.is_err() {
            // One at a time, so that one job holds no other up.
            for request in &requests {
                if let Err(error) = self.gather(slice::from_ref(request), now).await {
                    self.fail(&request.seen, &error).await?;
                }
            }
        }
        Ok(rows)
    }

    async fn commit_what_is_unchanged(&self, mut firings: Vec<Firing>) -> Result<()> {
        while !firings.is_empty() {
            match self.commit(&firings).await {
                Ok(Stored::All) => break,
                Ok(Stored::NoneBecauseOf(position)) => drop(firings.remove(position)),
                // One at a time, so that one slot holds no other up.
                Err(_) => {
                    for firing in firings.drain(..) {
                        if let Err(error) = self.commit(slice::from_ref(&firing)).await {
                            self.fail(&firing.seen, &error).await?;
                        }
                    }
                }
            }
        }
        Ok(())
    }

    fn declares(&self, row: &PendingMessage) -> bool {
        let name = &row.message.original_id;
        self.schedules.iter().any(|schedule| schedule.name() == name)
    }

    async fn keep_without_a_pass(&self, row: &PendingMessage) -> Result<()> {
        let (lease, why) = ([row.message.lease()], "it waits until all shards answer");
        let postpone = self
            .store
            .postpone_batch(&self.group, &lease, why, PASS_PAUSE.pause_after(1));
        with_store_timeout(self.inbox, postpone).await.map(drop)
    }

    /// Operators would otherwise see a schedule here that is always late.
    async fn pass_on_moved(&self, row: &PendingMessage) -> Result<()> {
        if row.message.attempt <= PASSES_IN_A_FORMER_HOME {
            let why = "another shard keeps the schedules";
            return self.give_back(row, why, PASS_PAUSE.pause_after(1)).await;
        }
        if self.commit(&[Firing::delete(row.clone())]).await? == Stored::All {
            tracing::warn!(
                group = %self.inbox.group(),
                schedule = row.message.original_id,
                "removing a schedule from a shard that no longer keeps it; runs that it had missed here are dropped"
            );
        }
        Ok(())
    }

    async fn pass_on_undeclared(&self, row: &PendingMessage) -> Result<()> {
        if row.message.attempt <= PASSES {
            let why = "it waits for a consumer that declares it, and is removed after an hour without one";
            return self.give_back(row, why, PASS_PAUSE.pause_after(1)).await;
        }
        let Content::Schedule(stored) = Slot::read(row)?.content else {
            return Ok(());
        };
        let first = stored.next.filter(|next| *next <= taken_at(row));
        let times = first.map_or(0, |first| Times::read(&stored.rule).span(first, taken_at(row)).1);
        if self.commit(&[Firing::delete(row.clone())]).await? == Stored::All {
            let (group, schedule) = (self.inbox.group(), &row.message.original_id);
            meter::skipped_runs(group, times);
            tracing::warn!(
                %group,
                schedule,
                times,
                "removing a schedule that no consumer has declared for an hour; its missed runs are dropped"
            );
        }
        Ok(())
    }

    async fn fail(&self, row: &PendingMessage, error: &Error) -> Result<()> {
        if error.is_retryable() {
            return self.give_back(row, &error.details(), PASS_PAUSE.pause_after(1)).await;
        }
        let (group, timer) = (self.inbox.group(), &row.message.original_id);
        tracing::warn!(%group, timer, error = format!("{error:#}"), "cannot fire the timer; trying again later");
        self.give_back(row, &error.details(), PAUSE_AFTER_REFUSAL).await
    }

    async fn give_back(&self, row: &PendingMessage, why: &str, pause: Duration) -> Result<()> {
        let key = row.key();
        with_store_timeout(self.inbox, self.store.fail(&key, row.message.token, why, Some(pause)))
            .await
            .map(drop)
    }
}

fn taken_at(row: &PendingMessage) -> SystemTime {
    row.available_at.map_or(row.created_at, |end| end - LEASE)
}
