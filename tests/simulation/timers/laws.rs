//! The laws of timers and schedules. What they demand follows from what the simulator has done, never from what a consumer knows.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Range;

use tokio::time::Instant;

use crate::database::{Effect, Time};
use crate::history::{History, Life, Verdict};
use crate::process::SCHEDULES;

/// A process needs at most this long to notice a start, a stop or the end of a pause.
const MARGIN: Time = 4_000;

/// It needs at most this long to recover from lost requests.
const RECOVERY: Time = 20_000;

/// After this time, the store shows which of two versions has outlived the other, and after that one, the other is forgotten.
const OUTLIVED: Time = 15_000;
const FORGOTTEN: Time = 45_000;

/// `effects` has those of each shard, in the order of their commits.
pub(crate) fn judge(history: &History, effects: &[Vec<Effect>], end: Time, verdict: &mut Verdict) {
    let (mut runs, mut calls) = (BTreeMap::<&str, BTreeSet<Time>>::new(), HashSet::new());
    for shard in effects {
        timers_fire_once(shard, verdict);
        timers_keep_their_order(history, shard, verdict);
    }
    for effect in effects.iter().flatten() {
        match effect {
            Effect::Run { schedule, time } => {
                let is_new = runs.entry(schedule).or_default().insert(*time);
                verdict.demand("no second run", is_new, || format!("{schedule} at {time}"));
                verdict.demand("no invented run", may_run(history, *time), || {
                    format!("{schedule} at {time}")
                });
            }
            // Its record can be purged between its copies.
            Effect::Call(id) if id != "duplicate" => verdict.demand("one effect", calls.insert(id), || id.clone()),
            _ => {}
        }
    }
    for (name, _) in SCHEDULES {
        let runs = runs.remove(name).unwrap_or_default();
        no_run_vanishes(history, (name, &runs), end, verdict);
        if name != "all" {
            missed_times_are_skipped(history, (name, &runs), verdict);
        }
    }
}

/// Returns whether no span has more runs than its share and the burst. Handlers can also begin together after the database.
pub(crate) fn keeps_limit(calls: &[Instant], per_minute: u32, has_step: bool) -> bool {
    let (rate, burst) = (f64::from(per_minute) / 60.0, if has_step { 0.3 } else { 0.5 });
    calls.iter().enumerate().all(|(first, start)| {
        let allowed = |end: &Instant| rate * ((*end - *start).as_secs_f64() + burst) + 1.0;
        (1..)
            .zip(&calls[first..])
            .all(|(count, end)| f64::from(count) <= allowed(end))
    })
}

fn timers_fire_once(effects: &[Effect], verdict: &mut Verdict) {
    let mut settings = BTreeMap::new();
    for effect in effects {
        match effect {
            Effect::Set { name, id, due } => drop(settings.insert(name, (id, due))),
            Effect::Cancel { name, was_found } => {
                let was_set = settings.remove(name).is_some();
                verdict.demand("a true answer to a cancel", was_set == *was_found, || name.clone());
            }
            Effect::Fire { name, id, at } => {
                let setting = settings.remove(name);
                let is_right = setting.is_some_and(|(own, due)| own == id && due <= at);
                verdict.demand("a firing", is_right, || {
                    format!("{id} at {at}, with the setting {setting:?}")
                });
            }
            Effect::Run { .. } | Effect::Call(_) | Effect::Request(_) | Effect::Served { .. } => {}
        }
    }
    verdict.demand("no timer left", settings.is_empty(), || {
        format!("{:?}", settings.first_key_value())
    });
}

fn timers_keep_their_order(history: &History, effects: &[Effect], verdict: &mut Verdict) {
    let firings = effects.iter().enumerate().filter_map(|(place, effect)| match effect {
        Effect::Fire { id, at, .. } => Some((id, (place, *at))),
        _ => None,
    });
    let firings: HashMap<_, _> = firings.collect();
    for pair in &history.pairs {
        let [Some(first), Some(second)] = pair.ids.each_ref().map(|id| firings.get(id)) else {
            continue;
        };
        let span = pair.due..first.1.max(second.1) + 1;
        let may_have_failed = is_troubled(history, &span) || history.crashes.iter().any(|crash| span.contains(crash));
        if !may_have_failed {
            verdict.demand("an order", first < second, || {
                format!("{:?}, due at {}", pair.ids, pair.due)
            });
        }
    }
}

fn no_run_vanishes(history: &History, (name, runs): (&str, &BTreeSet<Time>), end: Time, verdict: &mut Verdict) {
    let periods: BTreeSet<Time> = history.lives.iter().filter_map(|life| life.version.period).collect();
    let mut without_run = BTreeSet::new();
    for period in periods {
        for time in (1..end / period).map(|number| number * period) {
            let (has_run, details) = (runs.contains(&time), || format!("{name} at {time}"));
            if could_work(history, period, time) {
                verdict.demand("a run", has_run, details);
            } else if name == "all" && is_in_force(history, period, time) {
                verdict.demand("a run after an outage", has_run, details);
            } else if !has_run && is_in_force(history, period, time) {
                without_run.insert(time);
            }
        }
    }
    // A process logs after its commit, and only if it learns the outcome.
    if history.crashes.is_empty() && history.troubles.is_empty() && !without_run.is_empty() {
        let (skipped, logged) = (
            without_run.len() as u64,
            history.skipped.get(name).copied().unwrap_or(0),
        );
        let details = || format!("{name} has skipped {without_run:?}, and logged {logged}");
        verdict.demand("a log of skipped runs", skipped <= logged, details);
    }
}

/// Of the times in an outage or a pause, only the latest of each version may run.
fn missed_times_are_skipped(history: &History, (name, runs): (&str, &BTreeSet<Time>), verdict: &mut Verdict) {
    let declarers = || history.lives.iter().filter(|life| life.version.period.is_some());
    let outages = declarers().filter_map(|life| {
        let later = declarers().filter(|other| other.span.end > life.span.end);
        Some(life.span.end..later.map(|other| other.span.start).min()?)
    });
    for gap in outages.chain(history.pauses.iter().cloned()) {
        let inside = gap.start + MARGIN..gap.end;
        if inside.is_empty() || is_troubled(history, &(gap.start..gap.end + MARGIN)) || is_undone(history, &gap) {
            continue;
        }
        let versions = declarers().filter(|life| life.span.start <= gap.end + FORGOTTEN);
        let versions: BTreeSet<_> = versions.map(|life| life.version.period).collect();
        let found: Vec<_> = runs.range(inside).collect();
        let is_too_old = |time: &&Time| name == "skip" && **time < gap.end - 60_000;
        let is_right = found.len() <= versions.len() && !found.iter().any(is_too_old);
        verdict.demand("the policy for missed runs", is_right, || {
            format!("{name} at {found:?}")
        });
    }
}

/// Returns whether a process with these times was at work at `time`.
fn could_work(history: &History, period: Time, time: Time) -> bool {
    let span = time - MARGIN..time + MARGIN;
    let is_paused = history.pauses.iter().any(|pause| overlap(pause, &span));
    !is_paused && lives(history, period).any(|life| is_undisturbed(history, life, &span))
}

/// Returns whether a version has outlived all others before `time`, or come after them, and none has followed until then.
fn is_in_force(history: &History, period: Time, time: Time) -> bool {
    let others = history
        .lives
        .iter()
        .filter(|life| life.version.period.is_some_and(|other| other != period));
    let others = others.filter(|other| other.clock_at_start <= time + MARGIN);
    let others_end = others.map(|other| other.span.end).max().unwrap_or(-OUTLIVED);
    lives(history, period).any(|life| {
        let alone = if others_end <= life.span.start {
            life.span.start
        } else {
            others_end + OUTLIVED
        };
        alone + MARGIN <= time && is_undisturbed(history, life, &(others_end.max(life.span.start)..alone + MARGIN))
    })
}

/// Returns whether a version has this time, had started by then, and had not been replaced for certain.
fn may_run(history: &History, time: Time) -> bool {
    let has_time =
        |life: &&Life| life.version.period.is_some_and(|period| time % period == 0) && life.clock_at_start <= time;
    let is_replaced = |life: &Life| {
        let mut others = history
            .lives
            .iter()
            .filter(|other| other.version.period.is_some_and(|own| Some(own) != life.version.period));
        others.any(|other| {
            let start = other.span.start.max(life.span.end);
            let span = start..start + FORGOTTEN;
            let comes_back = lives(history, life.version.period.unwrap()).any(|own| overlap(&own.span, &span));
            start + MARGIN < time && !comes_back && is_undisturbed(history, other, &span)
        })
    };
    history.lives.iter().filter(has_time).any(|life| !is_replaced(life))
}

fn lives(history: &History, period: Time) -> impl Iterator<Item = &Life> {
    history
        .lives
        .iter()
        .filter(move |life| life.version.period == Some(period))
}

fn is_undisturbed(history: &History, life: &Life, span: &Range<Time>) -> bool {
    life.span.start <= span.start
        && span.end <= life.span.end
        && !is_troubled(history, span)
        && !is_undone(history, span)
}

fn is_troubled(history: &History, span: &Range<Time>) -> bool {
    history
        .troubles
        .iter()
        .any(|trouble| overlap(&(trouble.start..trouble.end + RECOVERY), span))
}

fn is_undone(history: &History, span: &Range<Time>) -> bool {
    history.undone.iter().any(|undone| overlap(undone, span))
}

fn overlap(one: &Range<Time>, other: &Range<Time>) -> bool {
    one.start < other.end && other.start < one.end
}
