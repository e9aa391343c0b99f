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
const SILENCE: Duration = Duration::from_secs(30);

/// While there are several versions, each writes the slot this often.
const SIGN_OF_LIFE: Duration = Duration::from_secs(8);

/// A process that has not visited for this long could not work. And a time is not missed yet if it is less than this ago.
const GRACE: Duration = Duration::from_secs(60);

/// What a process knows when it visits a schedule's slot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Circumstances {
    pub(crate) now: SystemTime,
    /// When it has last visited, if it could work all the time since then.
    pub(crate) last_visit: Option<SystemTime>,
    /// The times up to this one are another shard's. This slot can be left from an earlier time as the home.
    pub(crate) home_since: Option<SystemTime>,
    /// During a pause, versions come and go, but all times wait.
    pub(crate) is_paused: bool,
    pub(crate) is_run_waiting: bool,
    /// Whether an operator wants the next time skipped.
    pub(crate) skips_next: bool,
    /// How many runs its transaction can enqueue. At least 1.
    pub(crate) most_runs: usize,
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
    pub(crate) is_news: bool,
}

/// A version, and its times.
struct Course {
    version: Version,
    times: Times,
}

impl Course {
    /// If the clock has gone back, the times that a pause has held up wait until they come again.
    fn is_due(&self, now: SystemTime) -> bool {
        self.version.next <= self.version.until.min(now)
    }

    fn extend_to(&mut self, time: SystemTime) {
        self.version.until = self.version.until.max(time);
    }

    fn pass(&mut self, time: SystemTime) {
        self.version.next = self.times.after(time);
    }
}

impl RunPlan {
    pub(crate) fn new(schedule: &Schedule, stored: Option<&Recurrence>, at: Circumstances) -> Self {
        let mut courses = stored
            .map(|stored| courses(schedule, stored, at.now))
            .unwrap_or_default();
        let before: Vec<Version> = courses.iter().map(|course| course.version.clone()).collect();
        let last_visit = at.last_visit.filter(|time| (at.now - GRACE..=at.now).contains(time));
        let last_visitor = stored.map(|stored| stored.rule.as_str());
        let own = arrive(
            &mut courses,
            last_visitor,
            schedule,
            last_visit.unwrap_or(at.now),
            at.now,
        );

        if let Some(since) = at.home_since {
            for course in courses.iter_mut().filter(|course| course.version.next <= since) {
                course.pass(since);
            }
        }

        let is_unknown =
            |course: &&Course| matches!(course.times, Times::Unknown) && course.is_due(at.now) && !at.is_paused;
        let unknown = courses
            .iter()
            .filter(is_unknown)
            .map(|course| course.version.rule.clone())
            .collect();
        let (mut runs, mut skipped) = (Vec::new(), Vec::new());
        if !at.is_paused {
            if let Some(time) = stored.and_then(|stored| stored.next).filter(|_| at.skips_next) {
                pass_all(&mut courses, time);
                skipped.push((Skip::Requested, 1));
            }
            let (spared, skip) = apply_policy(&mut courses, schedule, last_visit, at);
            runs.extend(spared);
            skipped.extend(skip);
            while let Some(time) = first_due(&courses, at.now).filter(|_| runs.len() < at.most_runs) {
                pass_all(&mut courses, time);
                runs.push(time);
            }
        }

        let own = courses[own].version.clone();
        let due = first_due(&courses, at.now).unwrap_or(own.next);
        courses.retain(|course| course.is_due(at.now) || at.now <= course.version.until + SILENCE);
        let mut versions: Vec<Version> = courses.into_iter().map(|course| course.version).collect();
        let is_same = |(old, new): (&Version, &Version)| {
            let is_recent = before.len() == 1 || new.until < old.until + SIGN_OF_LIFE;
            old.rule == new.rule && old.next == new.next && is_recent
        };
        let is_news = last_visitor != Some(&own.rule)
            || before.len() != versions.len()
            || !before.iter().zip(&versions).all(is_same);
        if versions.len() == 1 {
            versions.clear();
        }
        let recurrence = Recurrence {
            rule: own.rule,
            next: Some(own.next),
            versions,
            last: runs.last().copied().or(stored.and_then(|stored| stored.last)),
        };
        Self {
            recurrence,
            runs,
            skipped,
            unknown,
            due,
            is_news,
        }
    }
}

/// Returns the versions in a slot.
fn courses(schedule: &Schedule, stored: &Recurrence, now: SystemTime) -> Vec<Course> {
    let mut versions = stored.versions.clone();
    if let Some(next) = stored.next.filter(|_| versions.is_empty()) {
        let rule = stored.rule.clone();
        versions.push(Version { rule, next, until: now });
    }
    let own_rule = schedule.times.to_string();
    let course = |version: Version| {
        let times = if version.rule == own_rule {
            schedule.times.clone()
        } else {
            Times::read(&version.rule)
        };
        Course { version, times }
    };
    versions.into_iter().map(course).collect()
}

/// Notes that the version of this process is in force, and returns its place. If it is new, its times begin after `start`.
fn arrive(
    courses: &mut Vec<Course>,
    last_visitor: Option<&str>,
    schedule: &Schedule,
    start: SystemTime,
    now: SystemTime,
) -> usize {
    let rule = schedule.times.to_string();
    let last_sign = courses.iter().map(|course| course.version.until).max();
    let last_sign = last_sign.map_or(now, |time| time.min(now));
    let is_own = |course: &Course| course.version.rule == rule && last_sign <= course.version.until + SILENCE;
    let own = courses.iter().position(is_own);
    let has_visited_last = |course: &&mut Course| last_visitor == Some(&course.version.rule);
    if let Some(last) = courses.iter_mut().rfind(has_visited_last) {
        last.extend_to(now);
    }
    if let Some(own) = own {
        courses[own].extend_to(now);
        return own;
    }
    let times = schedule.times.clone();
    let version = Version {
        rule,
        next: times.after(start),
        until: now,
    };
    courses.push(Course { version, times });
    courses.len() - 1
}

/// Passes the times of which at most the latest may run. Returns that one if it does, and what is skipped.
fn apply_policy(
    courses: &mut [Course],
    schedule: &Schedule,
    last_visit: Option<SystemTime>,
    at: Circumstances,
) -> (Option<SystemTime>, Option<(Skip, u64)>) {
    let end = match schedule.missed {
        _ if schedule.lets_one_wait => at.now,
        Missed::RunAll => return (None, None),
        // The later times have come while this process was at work, however slowly.
        Missed::RunLast | Missed::Skip => last_visit.unwrap_or(at.now),
    };
    let (mut latest, mut count) = (None, 0);
    for course in courses
        .iter_mut()
        .filter(|course| course.is_due(at.now) && course.version.next <= end)
    {
        let (last, times) = course.times.span(course.version.next, end.min(course.version.until));
        course.pass(last);
        // Versions can share a time.
        count += times - u64::from(latest == Some(last));
        latest = latest.max(Some(last));
    }
    let is_in_time = |time: &SystemTime| schedule.missed != Missed::Skip || at.now <= *time + GRACE;
    let spared = latest.filter(is_in_time).filter(|_| !at.is_run_waiting);
    let why = if at.is_run_waiting {
        Skip::RunIsWaiting
    } else {
        Skip::Missed
    };
    count -= u64::from(spared.is_some());
    (spared, (count > 0).then_some((why, count)))
}

fn first_due(courses: &[Course], now: SystemTime) -> Option<SystemTime> {
    let due = courses.iter().filter(|course| course.is_due(now));
    due.map(|course| course.version.next).min()
}

/// Passes a time in all versions that have it next.
fn pass_all(courses: &mut [Course], time: SystemTime) {
    for course in courses.iter_mut().filter(|course| course.version.next == time) {
        course.pass(time);
    }
}
