//! [`History`]: what the simulator has done, and what it has seen outside the database.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::database::Time;

/// What a deployment declares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Version {
    /// The interval of all three schedules.
    pub(crate) period: Option<Time>,
    /// The limit of one route, per minute.
    pub(crate) rate: Option<u32>,
}

/// The life of one process.
pub(crate) struct Life {
    pub(crate) version: Version,
    /// What the clock showed at its start, which is earlier than `span` after a step back.
    pub(crate) clock_at_start: Time,
    pub(crate) span: Range<Time>,
}

/// Two timers with one ordering key.
pub(crate) struct Pair {
    pub(crate) ids: [String; 2],
    /// The time of the first.
    pub(crate) due: Time,
}

#[derive(Default)]
pub(crate) struct History {
    pub(crate) lives: Vec<Life>,
    pub(crate) crashes: Vec<Time>,
    /// When requests were lost, or the clock has stepped.
    pub(crate) troubles: Vec<Range<Time>>,
    /// From each backup that was restored, to its restore.
    pub(crate) undone: Vec<Range<Time>>,
    /// When the group or its timers may have been paused.
    pub(crate) pauses: Vec<Range<Time>>,
    pub(crate) pairs: Vec<Pair>,
    /// When each run of the limited route has begun, and the limit of its process.
    pub(crate) calls: Vec<(Instant, Option<u32>)>,
    /// Whether the next of these runs asks for a hold.
    pub(crate) wants_hold: bool,
    /// The skipped times that the processes have logged, by schedule.
    pub(crate) skipped: BTreeMap<String, u64>,
    pub(crate) verdict: Verdict,
}

impl History {
    /// A process that has just started may not have read the clock yet, so it cannot tell this from a step before its start.
    pub(crate) fn clock_stepped(&mut self, from: Time, to: Time) {
        const FIRST_READING: Time = 500;
        for life in &mut self.lives {
            if (from - FIRST_READING..=from).contains(&life.clock_at_start) {
                life.clock_at_start = life.clock_at_start.min(to);
            }
        }
    }
}

#[derive(Default)]
pub(crate) struct Verdict {
    pub(crate) violations: Vec<String>,
    /// How often the laws have demanded each kind of thing.
    pub(crate) demands: BTreeMap<&'static str, u64>,
    pub(crate) trace: Vec<String>,
}

impl Verdict {
    pub(crate) fn demand(&mut self, kind: &'static str, holds: bool, details: impl FnOnce() -> String) {
        *self.demands.entry(kind).or_default() += 1;
        if !holds
            && !self
                .violations
                .iter()
                .any(|other| other.starts_with(&format!("{kind}:")))
        {
            self.violations.push(format!("{kind}: {}", details()));
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the laws demand {}\n  {}",
            self.violations.join("; and "),
            self.trace.join("\n  ")
        )
    }
}

/// Collects what the processes log about skipped runs.
pub(crate) struct Logs(pub(crate) Arc<Mutex<History>>);

#[derive(Default)]
struct Skipped {
    schedule: String,
    times: u64,
}

impl Visit for Skipped {
    fn record_debug(&mut self, _: &Field, _: &dyn fmt::Debug) {}

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "schedule" {
            self.schedule = value.into();
        }
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        if field.name() == "times" {
            self.times = value;
        }
    }
}

impl<S: Subscriber> Layer<S> for Logs {
    fn enabled(&self, metadata: &tracing::Metadata<'_>, _: Context<'_, S>) -> bool {
        metadata.fields().field("times").is_some()
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut skipped = Skipped::default();
        event.record(&mut skipped);
        *self.0.lock().skipped.entry(skipped.schedule).or_default() += skipped.times;
    }
}
