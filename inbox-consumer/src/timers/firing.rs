//! [`Firing`]: what becomes of a due slot. It does no I/O and reads no clock.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::{Content, Slot, TICK, whole};
use inbox_core::operators::TimerRequest;
use inbox_core::store::Due;
use inbox_core::{ConsumerGroup, Key, Message, MessageId, NewMessage, PendingMessage, PendingState, Result};

use super::{DECLARE_INTERVAL, Schedule};

/// The time until a consumer looks again whether a message is processed grows between these limits.
pub(super) const FIRST_LOOK: Duration = Duration::from_secs(5);
pub(super) const LONGEST_PAUSE: Duration = Duration::from_secs(5 * 60);

/// A dead letter waits for an operator, which takes longer. Even a discarded one can be retried, and then cancelled.
const PAUSE_WHILE_DEAD: Duration = Duration::from_secs(60 * 60);

/// A timer that is taken earlier than this waits again. "Retry all" of an older program makes all slots due.
const EARLIEST: Duration = Duration::from_secs(1);

/// The ordering key of a schedule's runs begins with this. It is part of the stored format.
const RUNS_KEY: &str = "Inbox-Schedule ";

/// The changes for one slot, which are committed together.
pub(super) struct Firing {
    /// The slot as it was read. If it has changed since, nothing must happen.
    pub(super) seen: PendingMessage,
    pub(super) next: Option<(Slot, Due)>,
    pub(super) work: Work,
    /// How long one of its messages has been due without being processed.
    pub(super) lateness: Duration,
}

/// What a [`Firing`] enqueues.
pub(super) enum Work {
    Nothing,
    Timer(Box<NewMessage>),
    /// With a pointer to the first of them, by which a consumer notices that it is late.
    Runs(Vec<NewMessage>, Key, Box<Slot>),
}

impl Firing {
    pub(super) const fn delete(seen: PendingMessage) -> Self {
        Self {
            seen,
            next: None,
            work: Work::Nothing,
            lateness: Duration::ZERO,
        }
    }

    /// `at` is the timer's time, unless it has a delay.
    pub(super) fn of_timer(
        seen: PendingMessage,
        request: Option<TimerRequest>,
        (message, at): (NewMessage, Option<SystemTime>),
        now: SystemTime,
    ) -> Self {
        let due = match request {
            Some(TimerRequest::Cancel) => return Self::delete(seen),
            Some(_) => now,
            None => at.unwrap_or(seen.created_at + message.delay),
        };
        if now + EARLIEST < due {
            let content = Content::Timer {
                message: Box::new(message),
                at: Some(due),
            };
            let slot = Slot::new(seen.message.original_id.clone(), content);
            return Self {
                next: Some((slot, Due::At(due))),
                ..Self::delete(seen)
            };
        }
        // A timer for the past is not late before it is set.
        let late_from = due.max(seen.created_at);
        let lateness = since(late_from, now);
        let pointer = pointer(&seen.message.original_id, message.message.id, late_from);
        Self {
            next: Some((pointer, Due::After(FIRST_LOOK))),
            work: Work::Timer(Box::new(with_due_time(message, due))),
            lateness,
            seen,
        }
    }

    /// `state` is that of the message to which the slot points, if it is still pending.
    pub(super) fn of_pointer(seen: PendingMessage, slot: Slot, state: Option<PendingState>, now: SystemTime) -> Self {
        let late = since(slot.content.time().unwrap_or(now), now);
        let (pause, lateness) = match state {
            Some(PendingState::Waiting | PendingState::Running) => ((late / 2).clamp(FIRST_LOOK, LONGEST_PAUSE), late),
            Some(PendingState::Dead | PendingState::Discarded) => (PAUSE_WHILE_DEAD, Duration::ZERO),
            Some(PendingState::Leased) | None => return Self::delete(seen),
        };
        Self {
            next: Some((slot, Due::After(pause))),
            lateness,
            ..Self::delete(seen)
        }
    }

    /// `rule` and `next` are those of the slot. `schedule` is what this consumer declares.
    pub(super) fn of_schedule(
        seen: PendingMessage,
        request: Option<TimerRequest>,
        (rule, next): (&str, Option<SystemTime>),
        (schedule, group): (&Schedule, &ConsumerGroup),
        now: SystemTime,
    ) -> Result<Self> {
        let start = match next {
            None => seen.created_at + TICK,
            Some(next) if request == Some(TimerRequest::Cancel) => next + TICK,
            Some(next) if rule == schedule.rule() => next,
            // In a rolling deployment, both versions rewrite the slot by turns, and neither may lose its times in between.
            Some(next) => next.min(seen.created_at.max(now - 2 * DECLARE_INTERVAL) + TICK),
        };
        // For the same reason, a time of the other version that has just come is owed.
        let is_owed = |time: &SystemTime| (now - DECLARE_INTERVAL..=now).contains(time) && rule != schedule.rule();
        let owed = next.filter(|time| is_owed(time) && request != Some(TimerRequest::Cancel));
        let (mut times, next) = schedule.runs(start, now);
        times.extend(owed);
        times.sort_unstable();
        times.dedup();
        let name = schedule.name();
        let mut runs: Vec<NewMessage> = times.iter().map(|time| run(name, *time, "")).collect::<Result<_>>()?;
        if request == Some(TimerRequest::Run) {
            runs.push(run(name, now, "/requested")?);
        }
        let due = times.first().copied().unwrap_or(now);
        let work = match runs.first().map(|first| first.message.id) {
            Some(id) => Work::Runs(runs, Slot::of_run(group, id)?, Box::new(pointer(name, id, due))),
            None => Work::Nothing,
        };
        let content = Content::Schedule {
            rule: schedule.rule(),
            next,
        };
        Ok(Self {
            next: next.map(|time| (Slot::new(name.into(), content), Due::At(time))),
            work,
            lateness: since(due, now),
            seen,
        })
    }
}

/// Returns whether a pending message is the run of a schedule.
pub(crate) fn is_run(pending: &PendingMessage) -> bool {
    let key = pending
        .ordering_key
        .as_deref()
        .and_then(|key| key.strip_prefix(RUNS_KEY));
    key == Some(&pending.message.subject)
}

/// Returns a slot that points to a message.
pub(super) fn pointer(name: &str, id: MessageId, due: SystemTime) -> Slot {
    Slot::new(name.into(), Content::Fired { id, due })
}

/// The id is part of the stored format. It is the same after a restore, so receivers recognize the run's follow-ups.
fn run(name: &str, time: SystemTime, suffix: &str) -> Result<NewMessage> {
    let run = NewMessage::new(format!("{name}@{}{suffix}", text(time)), [])?;
    Ok(with_due_time(
        run.subject(name).ordering_key(format!("{RUNS_KEY}{name}")),
        time,
    ))
}

fn with_due_time(mut message: NewMessage, due: SystemTime) -> NewMessage {
    message.message.headers.remove(Message::DUE_HEADER);
    message.header(Message::DUE_HEADER, text(due)).delay(Duration::ZERO)
}

fn text(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(whole(time)).to_string()
}

fn since(time: SystemTime, now: SystemTime) -> Duration {
    now.duration_since(time).unwrap_or_default()
}
