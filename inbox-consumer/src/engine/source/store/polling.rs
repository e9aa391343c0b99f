//! [`Polling`]: when it is worth asking the store for messages. It does no I/O and reads no clock.

use std::collections::BTreeSet;
use std::time::Duration;

use inbox_core::RetryPolicy;
use inbox_core::for_consumers::Wakeup;
use tokio::time::Instant;

use super::notification_backoff::{MAX_BACKOFF, NotificationBackoff, WorkerState};
use crate::engine::options::YEAR;
use crate::engine::worker::DueTimes;

/// About the time from an enqueued message to its commit, if nothing else happens in between.
const MIN_POLL_DELAY: Duration = Duration::from_millis(3);

/// If only polls find the messages, there are this many between two finds. So they cost nothing when nothing comes.
const POLLS_PER_HIT: u32 = 10;

const MAX_DUE_TIMES: usize = 256;

/// Why the store is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TakeTrigger {
    Poll,
    Hint,
}

/// What a take has returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TakeResult {
    Empty,
    /// Nothing, but a message may wait behind a key that this consumer holds. So that is no lost race.
    EmptyWhileHoldingKeys,
    /// One message, and the store would have returned any other that was due.
    OnlyDueMessage,
    OneMessage,
    SeveralMessages,
}

/// What follows from the last take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextTake {
    /// It was empty. The next is at this time, or earlier after a hint.
    Poll(Instant),
    /// It has answered a notification, and got the only message. The store will tell of the next one too, so this is
    /// the time of a poll. It is an early one, for a message that the handler enqueues without a wake-up.
    AfterWonRace(Instant),
    /// It had one message, after an empty take. Most likely there is no other, and a take beside it would delay its
    /// handler. So the next is at this time, or earlier after a hint.
    AfterSingleMessage(Instant),
    /// It had some messages, so there may be more.
    Now,
}

pub(super) struct Polling {
    interval: Duration,
    next: NextTake,
    due: BTreeSet<Instant>,
    quiet_until: Option<Instant>,
    /// A random time for the next poll.
    jittered_poll: Option<Instant>,
    /// The take that the last wake-up from this process has asked for.
    wakeup_take_at: Option<Instant>,
    last_wakeup: Option<Instant>,
    /// When the answer to a notification has last found nothing.
    last_lost_race: Option<Instant>,
    /// When a poll has last found messages, and how long after the find before it.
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
            jittered_poll: None,
            wakeup_take_at: None,
            last_wakeup: None,
            last_lost_race: None,
            last_hit: None,
            backoff: NotificationBackoff::default(),
        }
    }

    /// Returns whether nothing says that a message is due.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        // During its pause, a loser expects another replica to have the message.
        let is_notified = self
            .backoff
            .next_take(WorkerState::SomeIdle)
            .is_some_and(|time| time <= now);
        let is_woken = self.wakeup_take_at.is_some() || is_notified;
        let is_due = self.due.first().is_some_and(|due| *due <= now);
        matches!(self.next, NextTake::Poll(_) | NextTake::AfterWonRace(_)) && !is_woken && !is_due
    }

    /// Returns the time of the next take.
    pub(super) fn next_take(&self, workers: WorkerState, now: Instant) -> (Instant, TakeTrigger) {
        let after_quiet = |time: Instant| self.quiet_until.map_or(time, |end| end.max(time));
        let (latest, trigger) = match self.next {
            NextTake::Now => return (now, TakeTrigger::Hint),
            NextTake::AfterSingleMessage(time) => (time, TakeTrigger::Hint),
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
            .chain(self.wakeup_take_at)
            .chain(self.backoff.next_take(workers))
            .min();
        match hint {
            Some(hint) if hint <= latest.max(now) => (hint, TakeTrigger::Hint),
            _ => (latest, trigger),
        }
    }

    /// Notes that a take begins.
    pub(super) fn record_take_start(&mut self, now: Instant) {
        self.due.retain(|time| now < *time);
        self.wakeup_take_at.take_if(|time| *time <= now);
        self.backoff.record_take_start(now);
    }

    /// Notes the answer to a take.
    pub(super) fn record_take_result(&mut self, trigger: TakeTrigger, result: TakeResult, now: Instant) {
        let is_empty = matches!(result, TakeResult::Empty | TakeResult::EmptyWhileHoldingKeys);
        if trigger == TakeTrigger::Poll && !is_empty {
            self.last_hit = Some((now, self.last_hit.map_or(YEAR, |(last, _)| now - last)));
        }
        if is_empty && self.backoff.is_racing() {
            self.last_lost_race = Some(now);
            self.jittered_poll = None;
        }
        self.jittered_poll.take_if(|time| *time <= now);
        self.next = match (result, self.next) {
            (TakeResult::Empty | TakeResult::EmptyWhileHoldingKeys, _) => {
                NextTake::Poll(self.jittered_poll.unwrap_or(now + self.poll_delay(now)))
            }
            (TakeResult::OnlyDueMessage, _) if self.backoff.is_racing() => {
                NextTake::AfterWonRace(now + self.poll_delay(now).min(MAX_BACKOFF))
            }
            (TakeResult::OnlyDueMessage | TakeResult::OneMessage, NextTake::Poll(_) | NextTake::AfterWonRace(_)) => {
                NextTake::AfterSingleMessage(now + MIN_POLL_DELAY)
            }
            _ => NextTake::Now,
        };
        match result {
            TakeResult::Empty => self.backoff.record_empty_take(),
            TakeResult::EmptyWhileHoldingKeys => {}
            TakeResult::OnlyDueMessage | TakeResult::OneMessage | TakeResult::SeveralMessages => {
                self.backoff.record_hit();
            }
        }
    }

    /// Returns whether the last take has shown that the store tells of new messages, and that no other was due.
    pub(super) const fn has_won_race(&self) -> bool {
        matches!(self.next, NextTake::AfterWonRace(_))
    }

    /// Notes that a message was for another consumer, whose polls may always come just after those of this one.
    pub(super) fn jitter_next_poll(&mut self, now: Instant) {
        let half = self.interval / 2;
        self.jittered_poll = Some(now + RetryPolicy::never().with_pauses(half, half).pause_after(1));
        self.last_hit = None;
        self.backoff.yield_to_peers(now);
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

    /// Notes a wake-up from this process. Further takes follow either kind, because a `Committed` can have replaced an
    /// `Enqueued` of another transaction.
    pub(super) fn wake(&mut self, wakeup: Wakeup, now: Instant) {
        let time = match wakeup {
            Wakeup::Enqueued => now + MIN_POLL_DELAY,
            Wakeup::Committed => now,
        };
        self.wakeup_take_at = Some(self.wakeup_take_at.map_or(time, |earlier| earlier.min(time)));
        self.last_wakeup = Some(now);
        self.jittered_poll = None;
        // If the application commits with its driver, only a notification tells of that.
        self.backoff.expect_own_commit(now + self.interval);
    }

    /// Notes a wake-up from the store. It follows a commit, so one take shows the message, unless another replica has it.
    pub(super) fn notify(&mut self, now: Instant) {
        self.backoff.notify(now);
    }

    /// Returns the pause after the store had nothing. It is short after a wake-up from this process, because the commit
    /// may still follow, and while messages keep arriving without any wake-up.
    ///
    /// After a lost race, it grows from [`MAX_BACKOFF`], because the winner may return the message without a wake-up.
    /// While notifications keep coming, their answers replace these polls.
    fn poll_delay(&self, now: Instant) -> Duration {
        let after_wakeup = self.last_wakeup.map(|wakeup| 3 * (now - wakeup));
        let after_hit = self.last_hit.map(|(last, gap)| gap.max(now - last) / POLLS_PER_HIT);
        let after_loss = self.last_lost_race.map(|loss| (3 * (now - loss)).max(MAX_BACKOFF));
        let min_delay = after_wakeup.into_iter().chain(after_hit).chain(after_loss).min();
        min_delay.map_or(self.interval, |delay| delay.max(MIN_POLL_DELAY).min(self.interval))
    }
}
