//! [`RunPlan`]: decides which occurrences of a schedule to enqueue or skip.
//!
//! A deployment can change a schedule's rule, say from hourly to daily. Old and new processes then declare different
//! [`Version`]s of the schedule. The schedule's [slot](inbox_core::for_consumers::timers::Slot) keeps two times for
//! each version:
//!
//! - `next` is the version's next occurrence.
//! - `until` is the latest time at which the version is known to have been deployed.
//!
//! Whichever process evaluates the schedule handles the occurrences of every version, from `next` through `until`. Each
//! evaluation also moves `until` to the current time for up to two versions:
//!
//! 1. The evaluating process's own version.
//! 2. The version that wrote the row last, which the row's `rule` field identifies. That version thus covers any
//!    downtime since its write.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::timers::{Recurrence, Version};

use super::{Missed, Schedule, Times};

/// A [version](Version) of a schedule counts as no longer deployed if none of its processes has written the schedule's
/// row for this long.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

/// While old and new processes declare different versions of a schedule, they write the schedule's row this often to
/// show that their version is still deployed.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(8);

/// How late a run may be before we attribute the delay to an outage. This has two uses:
///
/// - If a process has not checked a schedule for this long, the runs that became due meanwhile count as missed.
/// - `Missed::Skip` still runs the latest missed occurrence if it is no older than this.
///
/// A wait for a gap check or a repair does not count toward either.
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The inputs for planning one evaluation of a schedule.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PlanInput {
    pub(crate) now: SystemTime,
    /// When this process last evaluated the schedule. `None` if it has not yet, or if a pause or an outage has
    /// intervened.
    pub(crate) last_evaluated: Option<SystemTime>,
    /// When this evaluation began to wait for a gap check or a repair, if it had to. The wait makes runs late, but
    /// never missed.
    pub(crate) waiting_since: Option<SystemTime>,
    /// When the schedules moved to this shard from another one. Occurrences up to and including this time were the
    /// other shard's responsibility, so we ignore them. This matters if this shard still has an outdated row for the
    /// schedule.
    pub(crate) home_since: Option<SystemTime>,
    /// If set, no occurrence is enqueued or skipped. The plan still records which versions of the schedule are
    /// deployed.
    pub(crate) is_paused: bool,
    pub(crate) is_run_waiting: bool,
    /// Whether an operator has asked to skip the next occurrence.
    pub(crate) skips_next: bool,
    /// The maximum number of runs that fit in the transaction. At least 1.
    pub(crate) max_runs: usize,
}

impl PlanInput {
    /// Returns when the evaluation would have happened without a wait.
    fn ready_at(&self) -> SystemTime {
        self.waiting_since.unwrap_or(self.now)
    }
}

/// Why an occurrence is skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Skip {
    Missed,
    RunIsWaiting,
    Requested,
}

#[derive(Debug)]
pub(crate) struct RunPlan {
    /// The new content of the schedule's row.
    pub(crate) recurrence: Recurrence,
    /// The occurrences to enqueue, in order.
    pub(crate) runs: Vec<SystemTime>,
    /// The number of skipped occurrences for each reason.
    pub(crate) skipped: Vec<(Skip, u64)>,
    /// Rules that other processes have stored for this schedule and that this build cannot parse, such as a cron
    /// expression without the `cron` feature. We can handle the stored next occurrence of such a rule, but cannot
    /// compute later ones.
    pub(crate) unknown: Vec<String>,
    /// The next occurrence that has been neither enqueued nor skipped.
    pub(crate) due: SystemTime,
    /// Whether the schedule's row has to be written.
    pub(crate) needs_write: bool,
}

/// A stored schedule version with its parsed rule.
struct VersionTimes {
    version: Version,
    times: Times,
}

impl VersionTimes {
    /// Returns whether this version's next occurrence is due. An occurrence after `until`, when the version was last
    /// known to be deployed, does not count.
    ///
    /// `until` is later than `now` if the clock has stepped back. An occurrence between the two, which a pause may have
    /// left unhandled, then waits until the clock reaches it again.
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
            .filter(|time| (input.ready_at() - GRACE_PERIOD..=input.now).contains(time))
            .or(input.waiting_since);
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

/// Loads the versions of a schedule from its stored row, and parses their rules.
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

/// Records that this process's version of the schedule is still deployed at `now`, and returns its index in `entries`.
/// If the version is new, it is added, and its first run is its first occurrence after `start`.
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

/// Skips the overdue occurrences that the schedule's `Missed` or `at_most_one_waiting` setting rules out. If five runs
/// were missed under `Missed::RunLast`, for example, this advances `entries` past all five and keeps only the fifth.
///
/// Returns the occurrence to run, if any, and the reason and count for the skipped ones.
fn apply_policy(
    entries: &mut [VersionTimes],
    schedule: &Schedule,
    last_evaluated: Option<SystemTime>,
    input: PlanInput,
) -> (Option<SystemTime>, Option<(Skip, u64)>) {
    let end = match schedule.missed {
        _ if schedule.at_most_one_waiting => input.now,
        Missed::RunAll => return (None, None),
        // Only occurrences up to `end` count as missed. If this process evaluated the schedule recently, it has been
        // running since then. Later occurrences are therefore merely late, and all of them run.
        Missed::RunLast | Missed::Skip => last_evaluated.unwrap_or(input.now),
    };
    let (mut latest, mut count) = (None, 0);
    for entry in entries
        .iter_mut()
        .filter(|entry| entry.is_due(input.now) && entry.version.next <= end)
    {
        let (last, times) = entry.times.span(entry.version.next, end.min(entry.version.until));
        entry.advance_past(last);
        // Do not count an occurrence twice if two versions share it.
        count += times - u64::from(latest == Some(last));
        latest = latest.max(Some(last));
    }
    let is_in_time = |time: &SystemTime| schedule.missed != Missed::Skip || input.ready_at() <= *time + GRACE_PERIOD;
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

/// Advances every version whose next occurrence is `time`.
fn advance_all_past(entries: &mut [VersionTimes], time: SystemTime) {
    for entry in entries.iter_mut().filter(|entry| entry.version.next == time) {
        entry.advance_past(time);
    }
}
