//! [`RunPlan`]: which times of a schedule get a run now.
//!
//! Each [`Version`] of a schedule has its own next time. Whoever visits the slot deals with the times of each version up to the
//! moment until which that is known to have been in force. A version is in force
//!
//! 1. from the first visit of one of its processes, for as long as they visit the slot;
//! 2. and after that, if it was the last to do so, until anybody visits it again. The slot's rule is that of its last visitor.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::{Recurrence, Version};

use super::{Missed, Schedule, Times};

/// The processes of a version are gone if they have not written the slot for this long.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

/// While there are several versions, each writes the slot this often.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(8);

/// A process that has not visited for this long could not work. And a time is not missed yet if it is less than this ago.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// What a process knows when it visits a schedule's slot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PlanInput {
    pub(crate) now: SystemTime,
    /// When it has last visited, if it could work all the time since then.
    pub(crate) last_evaluated: Option<SystemTime>,
    /// The times up to this one are another shard's. This slot can be left from an earlier time as the home.
    pub(crate) home_since: Option<SystemTime>,
    /// During a pause, versions come and go, but all times wait.
    pub(crate) is_paused: bool,
    pub(crate) is_run_waiting: bool,
    /// Whether an operator wants the next time skipped.
    pub(crate) skips_next: bool,
    /// How many runs its transaction can enqueue. At least 1.
    pub(crate) max_runs: usize,
}

/// Why a time gets no run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Skip {
    Missed,
    RunIsWaiting,
    Requested,
}

#[derive(Debug)]
pub(crate) struct RunPlan {
    /// The new content of the slot.
    pub(crate) recurrence: Recurrence,
    /// The times to enqueue, in order.
    pub(crate) runs: Vec<SystemTime>,
    /// With the number of times.
    pub(crate) skipped: Vec<(Skip, u64)>,
    /// The rules that could not be read. Only the first time of each was known.
    pub(crate) unknown: Vec<String>,
    /// When the next time is to be dealt with.
    pub(crate) due: SystemTime,
    /// Whether the slot has to be written.
    pub(crate) needs_write: bool,
}

/// A version, and its times.
struct VersionTimes {
    version: Version,
    times: Times,
}

impl VersionTimes {
    /// If the clock has gone back, the times that a pause has held up wait until they come again.
    fn is_due(&self, now: SystemTime) -> bool {
        self.version.next <= self.version.until.min(now)
    }

    fn extend_to(&mut self, time: SystemTime) {
        self.version.until = self.version.until.max(time);
    }

    fn advance_past(&mut self, time: SystemTime) {
        self.version.next = self.times.after(time);
    }
}

impl RunPlan {
    pub(crate) fn new(schedule: &Schedule, stored: Option<&Recurrence>, input: PlanInput) -> Self {
        let mut entries = stored
            .map(|stored| load_versions(schedule, stored, input.now))
            .unwrap_or_default();
        let before: Vec<Version> = entries.iter().map(|entry| entry.version.clone()).collect();
        let last_evaluated = input
            .last_evaluated
            .filter(|time| (input.now - GRACE_PERIOD..=input.now).contains(time));
        let last_rule = stored.map(|stored| stored.rule.as_str());
        let current = register_version(
            &mut entries,
            last_rule,
            schedule,
            last_evaluated.unwrap_or(input.now),
            input.now,
        );

        if let Some(since) = input.home_since {
            for entry in entries.iter_mut().filter(|entry| entry.version.next <= since) {
                entry.advance_past(since);
            }
        }

        let is_unknown = |entry: &&VersionTimes| {
            matches!(entry.times, Times::Unknown) && entry.is_due(input.now) && !input.is_paused
        };
        let unknown = entries
            .iter()
            .filter(is_unknown)
            .map(|entry| entry.version.rule.clone())
            .collect();
        let (mut runs, mut skipped) = (Vec::new(), Vec::new());
        if !input.is_paused {
            if let Some(time) = stored.and_then(|stored| stored.next).filter(|_| input.skips_next) {
                advance_all_past(&mut entries, time);
                skipped.push((Skip::Requested, 1));
            }
            let (kept, skip) = apply_policy(&mut entries, schedule, last_evaluated, input);
            runs.extend(kept);
            skipped.extend(skip);
            while let Some(time) = first_due(&entries, input.now).filter(|_| runs.len() < input.max_runs) {
                advance_all_past(&mut entries, time);
                runs.push(time);
            }
        }

        let current = entries[current].version.clone();
        let due = first_due(&entries, input.now).unwrap_or(current.next);
        entries.retain(|entry| entry.is_due(input.now) || input.now <= entry.version.until + HEARTBEAT_TIMEOUT);
        let mut versions: Vec<Version> = entries.into_iter().map(|entry| entry.version).collect();
        let is_same = |(old, new): (&Version, &Version)| {
            let is_recent = before.len() == 1 || new.until < old.until + HEARTBEAT_INTERVAL;
            old.rule == new.rule && old.next == new.next && is_recent
        };
        let needs_write = last_rule != Some(&current.rule)
            || before.len() != versions.len()
            || !before.iter().zip(&versions).all(is_same);
        if versions.len() == 1 {
            versions.clear();
        }
        let recurrence = Recurrence {
            rule: current.rule,
            next: Some(current.next),
            versions,
            last: runs.last().copied().or(stored.and_then(|stored| stored.last)),
        };
        Self {
            recurrence,
            runs,
            skipped,
            unknown,
            due,
            needs_write,
        }
    }
}

/// Returns the versions in a slot.
fn load_versions(schedule: &Schedule, stored: &Recurrence, now: SystemTime) -> Vec<VersionTimes> {
    let mut versions = stored.versions.clone();
    if let Some(next) = stored.next.filter(|_| versions.is_empty()) {
        let rule = stored.rule.clone();
        versions.push(Version { rule, next, until: now });
    }
    let current_rule = schedule.times.to_string();
    let with_times = |version: Version| {
        let times = if version.rule == current_rule {
            schedule.times.clone()
        } else {
            Times::read(&version.rule)
        };
        VersionTimes { version, times }
    };
    versions.into_iter().map(with_times).collect()
}

/// Notes that the version of this process is in force, and returns its place. If it is new, its times begin after `start`.
fn register_version(
    entries: &mut Vec<VersionTimes>,
    last_rule: Option<&str>,
    schedule: &Schedule,
    start: SystemTime,
    now: SystemTime,
) -> usize {
    let rule = schedule.times.to_string();
    let last_heartbeat = entries.iter().map(|entry| entry.version.until).max();
    let last_heartbeat = last_heartbeat.map_or(now, |time| time.min(now));
    let is_current =
        |entry: &VersionTimes| entry.version.rule == rule && last_heartbeat <= entry.version.until + HEARTBEAT_TIMEOUT;
    let current = entries.iter().position(is_current);
    let evaluated_last = |entry: &&mut VersionTimes| last_rule == Some(&entry.version.rule);
    if let Some(last) = entries.iter_mut().rfind(evaluated_last) {
        last.extend_to(now);
    }
    if let Some(current) = current {
        entries[current].extend_to(now);
        return current;
    }
    let times = schedule.times.clone();
    let version = Version {
        rule,
        next: times.after(start),
        until: now,
    };
    entries.push(VersionTimes { version, times });
    entries.len() - 1
}

/// Passes the times of which at most the latest may run. Returns that one if it does, and what is skipped.
fn apply_policy(
    entries: &mut [VersionTimes],
    schedule: &Schedule,
    last_evaluated: Option<SystemTime>,
    input: PlanInput,
) -> (Option<SystemTime>, Option<(Skip, u64)>) {
    let end = match schedule.missed {
        _ if schedule.at_most_one_waiting => input.now,
        Missed::RunAll => return (None, None),
        // The later times have come while this process was at work, however slowly.
        Missed::RunLast | Missed::Skip => last_evaluated.unwrap_or(input.now),
    };
    let (mut latest, mut count) = (None, 0);
    for entry in entries
        .iter_mut()
        .filter(|entry| entry.is_due(input.now) && entry.version.next <= end)
    {
        let (last, times) = entry.times.span(entry.version.next, end.min(entry.version.until));
        entry.advance_past(last);
        // Versions can share a time.
        count += times - u64::from(latest == Some(last));
        latest = latest.max(Some(last));
    }
    let is_in_time = |time: &SystemTime| schedule.missed != Missed::Skip || input.now <= *time + GRACE_PERIOD;
    let kept = latest.filter(is_in_time).filter(|_| !input.is_run_waiting);
    let reason = if input.is_run_waiting {
        Skip::RunIsWaiting
    } else {
        Skip::Missed
    };
    count -= u64::from(kept.is_some());
    (kept, (count > 0).then_some((reason, count)))
}

fn first_due(entries: &[VersionTimes], now: SystemTime) -> Option<SystemTime> {
    let due = entries.iter().filter(|entry| entry.is_due(now));
    due.map(|entry| entry.version.next).min()
}

/// Passes a time in all versions that have it next.
fn advance_all_past(entries: &mut [VersionTimes], time: SystemTime) {
    for entry in entries.iter_mut().filter(|entry| entry.version.next == time) {
        entry.advance_past(time);
    }
}
