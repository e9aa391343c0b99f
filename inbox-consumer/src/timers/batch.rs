//! Fires due timers in batches. The [leader](crate::engine::leader_lease) dequeues the timer rows that are due first,
//! and fires them in due-time order.

use std::slice;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, stream};
use inbox_core::for_consumers::meter;
use inbox_core::for_consumers::timers::{Content, Slot};
use inbox_core::operators::TimerRequest;
use inbox_core::store::internal::fitting;
use inbox_core::{AfterUpdate, Error, PendingMessage, Result, RetryPolicy, Take, Update};

use super::firing::Firing;
use super::requests::RunRequest;
use super::slots::{CommitResult, Slots};
use crate::engine::store::with_store_timeout;
use crate::timers::schedule::Times;

/// How long dequeued timers stay leased to the [leader](crate::engine::leader_lease).
///
/// This must be shorter than the lease on the leader role. If the leader crashes, its dequeued timers are then
/// available again by the time a new leader takes over, so later timers do not overtake them.
const LEASE: Duration = Duration::from_secs(3);
const BATCH_SIZE: u32 = 100;

/// How many concurrent lookups check whether the messages of already fired timers are still pending.
const LOOKUP_CONCURRENCY: usize = 2;

/// How many times we put an overdue schedule back in the queue before we warn that no running consumer declares it.
/// This takes about an hour. A consumer that does declare the schedule resets the count, as does an operator's request.
const RELEASES_UNTIL_UNDECLARED: u32 = 60;

/// Repeats the warning about an undeclared schedule once a day.
const RELEASES_PER_WARNING: u32 = 24 * 60;
/// This delays no run, because a consumer that declares the schedule evaluates it even if its row is not due.
const UNDECLARED_RELEASE_DELAY: Duration = Duration::from_secs(60);
/// How many times we put an overdue schedule back in the queue before we delete it, if the schedules seem to have moved
/// to another shard. They may really have just moved to this shard, and the wait gives this process time to notice.
const MAX_MOVED_RELEASES: u32 = 10;
const RELEASE_DELAY: RetryPolicy = RetryPolicy::never().with_pauses(Duration::from_secs(1), Duration::from_secs(1));

/// The retry delay after a non-retryable error.
pub(super) const PERMANENT_ERROR_DELAY: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct FiredBatch {
    pub(super) taken: usize,
    pub(super) lateness: Duration,
    /// Whether the batch contained one of this consumer's schedules. The caller should then check that schedule for due
    /// runs at once, because a run is overdue or an operator has made a request.
    pub(super) needs_evaluation: bool,
}

/// Which shard holds the group's schedules, relative to the shard whose timers are being fired.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScheduleLocation {
    ThisShard,
    OtherShard,
    /// Some shard is down. No consumer runs schedules during such an outage, so even a schedule that is still in use
    /// becomes overdue. We must not mistake it for an abandoned schedule and delete it.
    Unknown,
}

impl Slots<'_> {
    pub(super) async fn fire_due(&self, location: ScheduleLocation) -> Result<FiredBatch> {
        let slots = u32::try_from(fitting(self.inbox.store(), BATCH_SIZE as usize)).unwrap_or(BATCH_SIZE);
        let take = Take::new(slots, LEASE).bytes(4 << 20);
        let taken = with_store_timeout(self.inbox, self.store.take_batch(&self.group, &take))
            .await?
            .messages;
        let mut batch = FiredBatch {
            taken: taken.len(),
            ..FiredBatch::default()
        };
        let rows = self.coalesce_requests(taken).await?;
        let plans: Vec<_> = rows.iter().map(|row| self.plan(row, taken_at(row))).collect();
        let plans: Vec<_> = stream::iter(plans).buffered(LOOKUP_CONCURRENCY).collect().await;
        let mut firings = Vec::new();
        for (row, plan) in rows.iter().zip(plans) {
            match plan {
                Ok(Some(firing)) => firings.push(firing),
                Ok(None) if location == ScheduleLocation::Unknown => self.postpone_uncounted(row).await?,
                Ok(None) if !self.declares(row) => self.release_undeclared(row).await?,
                Ok(None) if location == ScheduleLocation::OtherShard => self.release_moved(row).await?,
                Ok(None) => {
                    batch.needs_evaluation = true;
                    let update = Update::new(row.message.lease(), AfterUpdate::Due(RELEASE_DELAY.pause_after(1)));
                    // Restart the count. It is not zero, so that the evaluation rewrites the row with its due time.
                    self.update(update.attempts(1).error("")).await?;
                }
                Err(error) => self.fail(row, &error).await?,
            }
        }
        batch.lateness = firings.iter().map(|firing| firing.lateness).max().unwrap_or_default();
        firings.sort_by_cached_key(Firing::sort_key);
        self.commit_unchanged(firings).await?;
        Ok(batch)
    }

    /// Merges the `Inbox::request_run` requests among `rows` into one run per job, and returns all other rows.
    async fn coalesce_requests(&self, mut rows: Vec<PendingMessage>) -> Result<Vec<PendingMessage>> {
        let mut requests = Vec::new();
        rows.retain(|row| RunRequest::of(row).map(|request| requests.push(request)).is_none());
        // A request to run immediately is due at its creation time. If the clock has since stepped back, the request
        // would seem to ask for a future time. To prevent that, `now` is never earlier than any request's creation.
        let time = |request: &RunRequest| taken_at(&request.snapshot).max(request.snapshot.created_at);
        let Some(now) = requests.iter().map(time).max() else {
            return Ok(rows);
        };
        if self.coalesce(&requests, now).await.is_err() {
            // Retry the requests individually, so that one failing job does not block the others.
            for request in &requests {
                if let Err(error) = self.coalesce(slice::from_ref(request), now).await {
                    self.fail(&request.snapshot, &error).await?;
                }
            }
        }
        Ok(rows)
    }

    async fn commit_unchanged(&self, mut firings: Vec<Firing>) -> Result<()> {
        while !firings.is_empty() {
            match self.commit(&firings).await {
                Ok(CommitResult::Committed) => break,
                Ok(CommitResult::Conflict(index)) => drop(firings.remove(index)),
                // Retry the timers individually, so that one failing timer does not block the others.
                Err(_) => {
                    for firing in firings.drain(..) {
                        if let Err(error) = self.commit(slice::from_ref(&firing)).await {
                            self.fail(&firing.snapshot, &error).await?;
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

    async fn postpone_uncounted(&self, row: &PendingMessage) -> Result<()> {
        let update = Update::new(row.message.lease(), AfterUpdate::Due(RELEASE_DELAY.pause_after(1)));
        self.update(update.error("it waits until all shards answer")).await
    }

    /// Cleans up a schedule's row that was left behind when the schedules moved to another shard. Puts the row back in
    /// the queue the first few times, and then deletes it. Otherwise, operators would see it as overdue forever.
    async fn release_moved(&self, row: &PendingMessage) -> Result<()> {
        if row.message.attempt < MAX_MOVED_RELEASES {
            let reason = "another shard keeps the schedules";
            return self.release(row, reason, RELEASE_DELAY.pause_after(1)).await;
        }
        if self.commit(&[Firing::delete(row.clone())]).await? == CommitResult::Committed {
            tracing::warn!(
                code = "schedule_removed_from_shard",
                group = %self.inbox.group(), schedule = row.message.original_id,
                help = "Another shard runs the schedule now. Check whether the job ran at its recent due times. Only \
                        if it did not, make up for it with `inbox timers run NAME --group GROUP`.",
                "removed a cron schedule's leftover copy from a database shard; runs that were due on that shard are \
                 dropped"
            );
        }
        Ok(())
    }

    /// Keeps a schedule that this consumer does not declare, until an operator cancels it. A schedule that was removed
    /// from the code looks like one whose process is down, however long we wait.
    ///
    /// To a consumer that declares the schedule, a cancel request only means "skip the next run". We therefore delete
    /// the schedule only if no such consumer has carried out the request within [`RELEASES_UNTIL_UNDECLARED`].
    async fn release_undeclared(&self, row: &PendingMessage) -> Result<()> {
        const REASON: &str = "it waits for a consumer that declares it; without one, canceling or skipping its next \
                              run removes the schedule";
        let (releases, slot) = (row.message.attempt, Slot::read(row)?);
        if releases < RELEASES_UNTIL_UNDECLARED || slot.request != Some(TimerRequest::Cancel) {
            if releases % RELEASES_PER_WARNING == RELEASES_UNTIL_UNDECLARED {
                tracing::warn!(
                    code = "schedule_undeclared",
                    group = %self.inbox.group(), schedule = row.message.original_id,
                    help = "Start a consumer that defines the schedule. If it was removed from the code on purpose, \
                            run `inbox timers cancel NAME --group GROUP`, which drops its missed runs. Logged daily.",
                    "a cron schedule is overdue because no running consumer defines it; its runs wait for one"
                );
            }
            return self.release(row, REASON, UNDECLARED_RELEASE_DELAY).await;
        }
        let Content::Schedule(stored) = slot.content else {
            return Ok(());
        };
        let first = stored.next.filter(|next| *next <= taken_at(row));
        let times = first.map_or(0, |first| Times::read(&stored.rule).span(first, taken_at(row)).1);
        if self.commit(&[Firing::delete(row.clone())]).await? == CommitResult::Committed {
            let (group, schedule) = (self.inbox.group(), &row.message.original_id);
            meter::skipped_runs(group, times);
            tracing::warn!(
                code = "schedule_removed",
                %group, schedule, times,
                help = "No action is needed if the schedule was removed from the code on purpose. Otherwise, deploy a \
                        consumer that defines it. `times` is the number of dropped runs.",
                "removed a canceled cron schedule that no running consumer defines; its missed runs are dropped"
            );
        }
        Ok(())
    }

    async fn fail(&self, row: &PendingMessage, error: &Error) -> Result<()> {
        if error.is_retryable() {
            return self.release(row, &error.details(), RELEASE_DELAY.pause_after(1)).await;
        }
        let (group, timer) = (self.inbox.group(), &row.message.original_id);
        tracing::warn!(
            code = "timer_fire_failed",
            %group, timer, error = format!("{error:#}"),
            help = "Fix the cause in `error`. The timer is late until then.",
            "could not fire a timer; it is not lost, and will be retried later"
        );
        self.release(row, &error.details(), PERMANENT_ERROR_DELAY).await
    }

    /// Puts a row back, and counts that in its attempts.
    async fn release(&self, row: &PendingMessage, reason: &str, delay: Duration) -> Result<()> {
        let update = Update::new(row.message.lease(), AfterUpdate::Due(delay));
        self.update(update.attempts(row.message.attempt.saturating_add(1)).error(reason))
            .await
    }

    async fn update(&self, update: Update) -> Result<()> {
        with_store_timeout(self.inbox, self.store.update_batch(&self.group, &[update]))
            .await
            .map(drop)
    }
}

fn taken_at(row: &PendingMessage) -> SystemTime {
    row.available_at.map_or(row.created_at, |end| end - LEASE)
}
