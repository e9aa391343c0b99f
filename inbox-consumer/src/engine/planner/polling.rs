//! [`Polling`]: decides when to send the next dequeue (*take*) to the store. It does no I/O and reads no clock.

use std::collections::BTreeSet;
use std::time::Duration;

use inbox_core::for_consumers::Wakeup;
use tokio::time::Instant;

use super::notification_backoff::{MAX_BACKOFF, NotificationBackoff, WorkerState};
use crate::engine::options::YEAR;

/// Roughly the time from enqueuing a message to its commit, if the transaction does nothing else.
const MIN_POLL_DELAY: Duration = Duration::from_millis(3);

/// How long we wait for the store's [offer](super::offers) before we poll for a message that this process enqueued. An
/// earlier poll would often come just before the commit, and find nothing.
const OFFER_DELAY: Duration = Duration::from_millis(10);

/// The store pauses between offers. If an enqueue follows the previous one within this time, its offer may be late, so
/// we do not wait for it.
const OFFER_GAP: Duration = Duration::from_millis(50);

/// When polls keep finding messages that no notification announced, we poll this many times per gap between such finds.
/// For example, one message per second leads to a poll every 100 ms. When the traffic stops, polling slows down to the
/// configured interval.
const POLLS_PER_HIT: u32 = 10;

/// The head start that other instances get after we have notified them of a message that we cannot process.
const HANDOVER_HEAD_START: Duration = Duration::from_millis(50);

const MAX_DUE_TIMES: usize = 256;

/// Tells the planner when to poll the store next, based on the messages that a worker has just stored or postponed.
#[derive(Debug, Default)]
pub(crate) struct DueTimes {
    /// The delays after which messages become due.
    pub(crate) due: Vec<Duration>,
    /// Suspends polling for this long, leaving due messages to other consumers. Replaces any earlier quiet period.
    /// Notifications and local enqueues still trigger a dequeue.
    pub(crate) quiet: Option<Duration>,
}

impl DueTimes {
    pub(crate) fn now() -> Self {
        Self {
            due: vec![Duration::ZERO],
            quiet: None,
        }
    }
}

/// What triggered a dequeue: a routine poll, or a hint (such as a notification) that a message is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TakeTrigger {
    Poll,
    Hint,
}

/// What a dequeue returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TakeResult {
    Empty,
    /// No messages, but we do not conclude that another instance got a new message first. The message may be blocked
    /// behind one of ours with its ordering key, or be in a lane that we did not know.
    EmptyButInconclusive,
    /// One message, and we know that no other was due, because the store would have returned it too.
    OnlyDueMessage,
    OneMessage,
    SeveralMessages,
}

/// When to dequeue next, based on the result of the last dequeue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextTake {
    /// The last dequeue was empty. Poll at this time, or earlier on a hint that a message is due.
    Poll(Instant),
    /// The last dequeue followed a notification or an offer, and returned the only due message. Notifications evidently
    /// work, so we wait for the next one, and otherwise poll at this time. That is sooner than a regular poll, in case
    /// the message's handler enqueues another message without a notification.
    AfterWonRace(Instant),
    /// The last dequeue returned one message after an idle period. There is probably no other, and an immediate dequeue
    /// would slow down that message's handler. Dequeue at this time, or earlier on a hint.
    AfterSingleMessage(Instant),
    /// The last dequeue returned messages, so there may be more.
    Now,
}

pub(super) struct Polling {
    interval: Duration,
    next: NextTake,
    due: BTreeSet<Instant>,
    quiet_until: Option<Instant>,
    /// When this process committed a message, if no dequeue has started since.
    committed_at: Option<Instant>,
    /// When to poll for the first time for a message that this process enqueued.
    first_poll: Option<Instant>,
    /// The time from the latest enqueue to its first poll.
    first_poll_delay: Duration,
    /// From when an enqueue gets a prompt offer. `None` until the store has made an offer.
    prompt_offers_from: Option<Instant>,
    /// When this process last enqueued a message that it has not dequeued since.
    latest_enqueue: Option<Instant>,
    last_take_start: Option<Instant>,
    /// When a dequeue that followed a notification last came back empty.
    last_lost_race: Option<Instant>,
    /// When a routine poll last found messages, and how long before that the previous such poll was.
    last_hit: Option<(Instant, Duration)>,
    backoff: NotificationBackoff,
}

impl Polling {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            interval,
            next: NextTake::Now,
            due: BTreeSet::new(),
            quiet_until: None,
            committed_at: None,
            first_poll: None,
            first_poll_delay: MIN_POLL_DELAY,
            prompt_offers_from: None,
            latest_enqueue: None,
            last_take_start: None,
            last_lost_race: None,
            last_hit: None,
            backoff: NotificationBackoff::default(),
        }
    }

    /// Returns whether there is no sign of a due message in the store.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        // Ignore notifications while we are backing off. We back off because other instances have been getting the
        // messages first, and one of them probably has this message too.
        let is_notified = self
            .backoff
            .next_take(WorkerState::SomeIdle)
            .is_some_and(|time| time <= now);
        let is_woken = self.local_take(WorkerState::SomeIdle).is_some() || is_notified;
        let is_due = self.due.first().is_some_and(|due| *due <= now);
        matches!(self.next, NextTake::Poll(_) | NextTake::AfterWonRace(_)) && !is_woken && !is_due
    }

    /// Returns the time and trigger of the next dequeue. `has_work` is whether a lane may have jobs that we can start.
    pub(super) fn next_take(&self, workers: WorkerState, has_work: bool, now: Instant) -> (Instant, TakeTrigger) {
        let after_quiet = |time: Instant| self.quiet_until.map_or(time, |end| end.max(time));
        let (latest, trigger) = match self.next {
            NextTake::Now => return (now, TakeTrigger::Hint),
            NextTake::AfterSingleMessage(time) => (time, TakeTrigger::Hint),
            _ if has_work && !self.is_quiet(now) => return (now, TakeTrigger::Hint),
            NextTake::Poll(poll) | NextTake::AfterWonRace(poll) if self.backoff.is_notified() => {
                (after_quiet(poll), TakeTrigger::Hint)
            }
            NextTake::Poll(poll) | NextTake::AfterWonRace(poll) => (after_quiet(poll), TakeTrigger::Poll),
        };
        let hint = self
            .due
            .first()
            .copied()
            .map(after_quiet)
            .into_iter()
            .chain(self.local_take(workers))
            .chain(self.backoff.next_take(workers))
            .min();
        match hint {
            Some(hint) if hint <= latest.max(now) => (hint, TakeTrigger::Hint),
            _ => (latest, trigger),
        }
    }

    /// Returns when to dequeue in response to a message that this process enqueued.
    fn local_take(&self, workers: WorkerState) -> Option<Instant> {
        let time = self.committed_at.into_iter().chain(self.first_poll).min()?;
        // Without a free worker, we would only prefetch the message, and keep it from an instance that could start it.
        Some(match workers {
            WorkerState::AllBusy => time + MAX_BACKOFF,
            WorkerState::SomeIdle | WorkerState::AtConcurrencyLimit => time,
        })
    }

    /// Returns whether we are leaving due messages to other instances, as a relay does while its broker is down.
    pub(super) fn is_quiet(&self, now: Instant) -> bool {
        self.quiet_until.is_some_and(|end| now < end)
    }

    /// Records the start of a dequeue. It finds whatever is due by `now`, so we drop the reminders to dequeue at or
    /// before that time.
    pub(super) fn record_take_start(&mut self, now: Instant) {
        self.due.retain(|time| now < *time);
        self.committed_at = None;
        self.first_poll.take_if(|time| *time <= now);
        self.last_take_start = Some(now);
        self.backoff.record_take_start(now);
    }

    /// Records when this process last enqueued a message that it has not dequeued since. We poll early only for such
    /// messages. Call this after each dequeue, before [`record_take_result`](Self::record_take_result).
    pub(super) fn set_latest_enqueue(&mut self, time: Option<Instant>) {
        self.latest_enqueue = time;
        let first_poll = time.map(|time| time + self.first_poll_delay);
        self.first_poll = first_poll.filter(|poll| self.last_take_start < Some(*poll));
    }

    /// Schedules the next dequeue based on the result of the one that just finished. `was_offered` is whether it found
    /// a message that the store had [offered](super::offers).
    pub(super) fn record_take_result(
        &mut self,
        trigger: TakeTrigger,
        result: TakeResult,
        was_offered: bool,
        now: Instant,
    ) {
        let is_empty = matches!(result, TakeResult::Empty | TakeResult::EmptyButInconclusive);
        if trigger == TakeTrigger::Poll && !is_empty {
            self.last_hit = Some((now, self.last_hit.map_or(YEAR, |(last, _)| now - last)));
        }
        if is_empty && self.backoff.is_racing() {
            self.last_lost_race = Some(now);
        }
        self.next = match (result, self.next) {
            (TakeResult::Empty | TakeResult::EmptyButInconclusive, _) => NextTake::Poll(now + self.poll_delay(now)),
            (TakeResult::OnlyDueMessage, _) if was_offered || self.backoff.is_racing() => {
                NextTake::AfterWonRace(now + self.poll_delay(now).min(MAX_BACKOFF))
            }
            (TakeResult::OnlyDueMessage | TakeResult::OneMessage, NextTake::Poll(_) | NextTake::AfterWonRace(_)) => {
                NextTake::AfterSingleMessage(now + MIN_POLL_DELAY)
            }
            _ => NextTake::Now,
        };
        match result {
            TakeResult::Empty => self.backoff.record_empty_take(),
            TakeResult::EmptyButInconclusive => {}
            TakeResult::OnlyDueMessage | TakeResult::OneMessage | TakeResult::SeveralMessages => {
                self.backoff.record_hit();
            }
        }
    }

    /// Returns whether the last dequeue followed a notification or an offer, and returned the only due message. If so,
    /// we can rely on a notification for the next message, and need not dequeue again right away.
    pub(super) const fn has_won_race(&self) -> bool {
        matches!(self.next, NextTake::AfterWonRace(_))
    }

    /// Lets other instances get the next message first. Called when we have dequeued one that we cannot run.
    pub(super) fn yield_to_peers(&mut self, now: Instant) {
        self.backoff.yield_to_peers(now);
    }

    /// Records that we are notifying all instances of a message that we cannot process. That notification also
    /// reaches us, and we must not be the first to respond.
    pub(super) fn expect_handover(&mut self, now: Instant) {
        self.backoff.wait_until(now + HANDOVER_HEAD_START);
    }

    pub(super) fn add_due_times(&mut self, due_times: DueTimes, now: Instant) {
        for delay in due_times.due {
            self.due.insert(now + delay.min(YEAR));
            if self.due.len() > MAX_DUE_TIMES {
                self.due.pop_last();
            }
        }
        if let Some(quiet) = due_times.quiet {
            self.quiet_until = Some(now + quiet);
            if !quiet.is_zero() {
                self.backoff.yield_to_peers(now);
            }
        }
    }

    /// Schedules a dequeue for a message that this process enqueued.
    pub(super) fn wake(&mut self, wakeup: Wakeup, now: Instant) {
        match wakeup {
            Wakeup::Enqueued => {
                let expects_offer = self.prompt_offers_from.is_some_and(|start| start <= now);
                self.prompt_offers_from = self.prompt_offers_from.map(|_| now + OFFER_GAP);
                self.first_poll_delay = if expects_offer { OFFER_DELAY } else { MIN_POLL_DELAY };
                self.first_poll = self.first_poll.into_iter().chain([now + self.first_poll_delay]).min();
            }
            Wakeup::Committed => self.committed_at = self.committed_at.or(Some(now)),
        }
        // The application may commit directly through its database driver, in which case no `Wakeup::Committed`
        // follows. We then learn of the commit only from the store's notification, so be ready to react to it.
        self.backoff.expect_own_commit(now + self.interval);
    }

    /// Records an offer from the store.
    pub(super) fn record_offer(&mut self, now: Instant) {
        self.prompt_offers_from = Some(now + OFFER_GAP);
    }

    /// Records a notification from the store. Notifications follow the commit, so one dequeue finds the message unless
    /// another instance got it first.
    pub(super) fn notify(&mut self, now: Instant) {
        self.backoff.notify(now);
    }

    /// Returns the delay until the next poll. That is the poll interval, or less in these cases:
    ///
    /// - This process recently enqueued a message that it has not found yet. The transaction may be about to commit.
    /// - Recent polls found messages that no notification announced.
    /// - Another instance recently beat us to a message. It may return that message to the store, which sends no
    ///   notification. This delay starts at [`MAX_BACKOFF`], so frequent notifications trigger a dequeue first and the
    ///   poll costs nothing extra.
    ///
    /// Each shortened delay grows back to the poll interval over time.
    fn poll_delay(&self, now: Instant) -> Duration {
        let after_enqueue = self.latest_enqueue.map(|enqueue| 3 * (now - enqueue));
        let after_hit = self.last_hit.map(|(last, gap)| gap.max(now - last) / POLLS_PER_HIT);
        let after_loss = self.last_lost_race.map(|loss| (3 * (now - loss)).max(MAX_BACKOFF));
        let min_delay = after_enqueue.into_iter().chain(after_hit).chain(after_loss).min();
        min_delay.map_or(self.interval, |delay| delay.max(MIN_POLL_DELAY).min(self.interval))
    }
}
