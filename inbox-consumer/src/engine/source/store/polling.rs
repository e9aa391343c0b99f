//! [`Polling`]: when it is worth asking the store for messages. It does no I/O and reads no clock.

use std::collections::BTreeSet;
use std::time::Duration;

use inbox_core::RetryPolicy;
use inbox_core::for_consumers::Wakeup;
use tokio::time::Instant;

use super::races::{LONGEST_PAUSE, Races, Workers};
use crate::engine::options::YEAR;
use crate::engine::worker::DueTimes;

/// About the time from an enqueued message to its commit, if nothing else happens in between.
const SHORTEST_PAUSE: Duration = Duration::from_millis(3);

/// If only polls find the messages, there are this many between two finds. So they cost nothing when nothing comes.
const POLLS_PER_FIND: u32 = 10;

const MOST_DUE_TIMES: usize = 256;

/// Why the store is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    Poll,
    Hint,
}

/// What a take has returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Found {
    Nothing,
    /// Nothing, but a message may wait behind a key that this consumer holds. So that is no lost race.
    NothingForOtherKeys,
    /// One message, and the store would have returned any other that was due.
    TheOnlyMessage,
    OneMessage,
    SeveralMessages,
}

/// What follows from the last take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// It was empty. The next is at this time, or earlier after a hint.
    Poll(Instant),
    /// It has answered a notification, and got the only message. The store will tell of the next one too, so this is
    /// the time of a poll. It is an early one, for a message that the handler enqueues without a wake-up.
    AfterWonRace(Instant),
    /// It had one message, after an empty take. Most likely there is no other, and a take beside it would delay its
    /// handler. So the next is at this time, or earlier after a hint.
    AfterLoneMessage(Instant),
    /// It had some messages, so there may be more.
    Now,
}

pub(super) struct Polling {
    interval: Duration,
    next: Next,
    due: BTreeSet<Instant>,
    quiet_until: Option<Instant>,
    /// A random time for the next poll.
    shifted: Option<Instant>,
    /// The take that the last wake-up from this process has asked for.
    woken_for: Option<Instant>,
    last_wakeup: Option<Instant>,
    /// When the answer to a notification has last found nothing.
    last_loss: Option<Instant>,
    /// When a poll has last found messages, and how long after the find before it.
    last_find: Option<(Instant, Duration)>,
    races: Races,
}

impl Polling {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            interval,
            next: Next::Now,
            due: BTreeSet::new(),
            quiet_until: None,
            shifted: None,
            woken_for: None,
            last_wakeup: None,
            last_loss: None,
            last_find: None,
            races: Races::default(),
        }
    }

    /// Returns whether nothing says that a message is due.
    pub(super) fn only_polls(&self, now: Instant) -> bool {
        // During its pause, a loser expects another replica to have the message.
        let is_notified = self.races.next_take(Workers::SomeIdle).is_some_and(|time| time <= now);
        let is_woken = self.woken_for.is_some() || is_notified;
        let is_due = self.due.first().is_some_and(|due| *due <= now);
        matches!(self.next, Next::Poll(_) | Next::AfterWonRace(_)) && !is_woken && !is_due
    }

    /// Returns the time of the next take.
    pub(super) fn next_take(&self, workers: Workers, now: Instant) -> (Instant, Cause) {
        let after_quiet = |time: Instant| self.quiet_until.map_or(time, |end| end.max(time));
        let (latest, cause) = match self.next {
            Next::Now => return (now, Cause::Hint),
            Next::AfterLoneMessage(time) => (time, Cause::Hint),
            Next::Poll(poll) | Next::AfterWonRace(poll) if self.races.is_notified() => (after_quiet(poll), Cause::Hint),
            Next::Poll(poll) | Next::AfterWonRace(poll) => (after_quiet(poll), Cause::Poll),
        };
        let hint = self
            .due
            .first()
            .copied()
            .map(after_quiet)
            .into_iter()
            .chain(self.woken_for)
            .chain(self.races.next_take(workers))
            .min();
        match hint {
            Some(hint) if hint <= latest.max(now) => (hint, Cause::Hint),
            _ => (latest, cause),
        }
    }

    /// Notes that a take begins.
    pub(super) fn taking(&mut self, now: Instant) {
        self.due.retain(|time| now < *time);
        self.woken_for.take_if(|time| *time <= now);
        self.races.taking(now);
    }

    /// Notes the answer to a take.
    pub(super) fn answered(&mut self, cause: Cause, found: Found, now: Instant) {
        let is_empty = matches!(found, Found::Nothing | Found::NothingForOtherKeys);
        if cause == Cause::Poll && !is_empty {
            self.last_find = Some((now, self.last_find.map_or(YEAR, |(last, _)| now - last)));
        }
        if is_empty && self.races.is_racing() {
            self.last_loss = Some(now);
            self.shifted = None;
        }
        self.shifted.take_if(|time| *time <= now);
        self.next = match (found, self.next) {
            (Found::Nothing | Found::NothingForOtherKeys, _) => {
                Next::Poll(self.shifted.unwrap_or(now + self.pause(now)))
            }
            (Found::TheOnlyMessage, _) if self.races.is_racing() => {
                Next::AfterWonRace(now + self.pause(now).min(LONGEST_PAUSE))
            }
            (Found::TheOnlyMessage | Found::OneMessage, Next::Poll(_) | Next::AfterWonRace(_)) => {
                Next::AfterLoneMessage(now + SHORTEST_PAUSE)
            }
            _ => Next::Now,
        };
        match found {
            Found::Nothing => self.races.found_nothing(),
            Found::NothingForOtherKeys => {}
            Found::TheOnlyMessage | Found::OneMessage | Found::SeveralMessages => self.races.found_messages(),
        }
    }

    /// Returns whether the last take has shown that the store tells of new messages, and that no other was due.
    pub(super) const fn has_won_race(&self) -> bool {
        matches!(self.next, Next::AfterWonRace(_))
    }

    /// Notes that a message was for another consumer, whose polls may always come just after those of this one.
    pub(super) fn shift_poll(&mut self, now: Instant) {
        let half = self.interval / 2;
        self.shifted = Some(now + RetryPolicy::never().with_pauses(half, half).pause_after(1));
        self.last_find = None;
        self.races.give_way(now);
    }

    pub(super) fn learn(&mut self, due_times: DueTimes, now: Instant) {
        for delay in due_times.due {
            self.due.insert(now + delay.min(YEAR));
            if self.due.len() > MOST_DUE_TIMES {
                self.due.pop_last();
            }
        }
        if let Some(quiet) = due_times.quiet {
            self.quiet_until = Some(now + quiet);
            if !quiet.is_zero() {
                self.races.give_way(now);
            }
        }
    }

    /// Notes a wake-up from this process. Further takes follow either kind, because a `Committed` can have replaced an
    /// `Enqueued` of another transaction.
    pub(super) fn wake(&mut self, wakeup: Wakeup, now: Instant) {
        let time = match wakeup {
            Wakeup::Enqueued => now + SHORTEST_PAUSE,
            Wakeup::Committed => now,
        };
        self.woken_for = Some(self.woken_for.map_or(time, |earlier| earlier.min(time)));
        self.last_wakeup = Some(now);
        self.shifted = None;
        // If the application commits with its driver, only a notification tells of that.
        self.races.expect_own_commit(now + self.interval);
    }

    /// Notes a wake-up from the store. It follows a commit, so one take shows the message, unless another replica has it.
    pub(super) fn notify(&mut self, now: Instant) {
        self.races.notify(now);
    }

    /// Returns the pause after the store had nothing. It is short after a wake-up from this process, because the commit
    /// may still follow, and while messages keep arriving without any wake-up.
    ///
    /// After a lost race, it grows from [`LONGEST_PAUSE`], because the winner may return the message without a wake-up.
    /// While notifications keep coming, their answers replace these polls.
    fn pause(&self, now: Instant) -> Duration {
        let after_wakeup = self.last_wakeup.map(|wakeup| 3 * (now - wakeup));
        let after_find = self.last_find.map(|(last, gap)| gap.max(now - last) / POLLS_PER_FIND);
        let after_loss = self.last_loss.map(|loss| (3 * (now - loss)).max(LONGEST_PAUSE));
        let shortest = after_wakeup.into_iter().chain(after_find).chain(after_loss).min();
        shortest.map_or(self.interval, |pause| pause.max(SHORTEST_PAUSE).min(self.interval))
    }
}
