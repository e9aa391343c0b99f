//! [`Ledger`]: what has become of the requests, and the laws about that.

use std::collections::HashSet;
use std::sync::Arc;

use inbox_core::{BoxError, Message, MessageId, PendingMessage};
use parking_lot::Mutex;

use crate::database::{Database, Effect, Request, Time, Trace};
use crate::history::Verdict;

/// The position among the failed attempts follows.
const FAILURE: &str = "simulation: failure ";

pub(super) struct Ledger {
    database: Arc<Database>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The starts of the attempts that have failed.
    failures: Vec<Trace>,
    /// These begin again with their first attempt, so their error can be out of date.
    retried: HashSet<MessageId>,
    /// Dead letters, and the decisions of operators.
    given_up: Vec<Trace>,
}

pub(super) fn name_of(run: &Message) -> &str {
    run.original_id.split_once('@').unwrap().0
}

pub(super) fn count_runs(effects: &[Effect], name: &str) -> usize {
    let is_run = |effect: &&Effect| matches!(effect, Effect::Served { start, .. } if start.name == name);
    effects.iter().filter(is_run).count()
}

impl Ledger {
    pub(super) fn new(database: &Arc<Database>) -> Self {
        Self {
            database: Arc::clone(database),
            state: Mutex::default(),
        }
    }

    pub(super) fn trace(&self, name: &str, subject: &str, time: Time) -> Trace {
        Trace {
            name: name.into(),
            subject: subject.into(),
            effects: self.database.shards[0].store().state(Vec::len),
            time,
        }
    }

    /// Returns the error for an attempt.
    pub(super) fn fail(&self, start: Trace) -> BoxError {
        let failures = &mut self.state.lock().failures;
        failures.push(start);
        format!("{FAILURE}{}", failures.len() - 1).into()
    }

    pub(super) fn retried(&self, id: MessageId) {
        self.state.lock().retried.insert(id);
    }

    /// Notes a dead letter or a discard. A run that has failed stands only for the requests that its last attempt has seen.
    pub(super) fn give_up(&self, run: &PendingMessage) {
        let mut state = self.state.lock();
        let trace = match run.error.split_once(FAILURE) {
            Some((_, position)) if !state.retried.contains(&run.message.id) => {
                state.failures[position.parse::<usize>().unwrap()].clone()
            }
            _ => self.trace(name_of(&run.message), &run.message.subject, self.database.now()),
        };
        state.given_up.push(trace);
    }

    /// Notes that an operator has cancelled a timer, or has changed its time.
    pub(super) fn overrule(&self, name: &str, subject: &str, due: Time) {
        let trace = self.trace(name, subject, due.max(self.database.now()));
        self.state.lock().given_up.push(trace);
    }

    pub(super) fn judge(&self, may_give_up: bool) -> Verdict {
        let effects = self.database.shards[0].store().state(Clone::clone);
        let state = self.state.lock();
        let mut verdict = Verdict::default();
        for (position, effect) in effects.iter().enumerate() {
            match effect {
                Effect::Request(request) => {
                    let fits = |trace: &Trace| position < trace.effects && accounts_for(trace, request);
                    let has_run = effects
                        .iter()
                        .any(|effect| matches!(effect, Effect::Served { start, .. } if fits(start)));
                    let has_trace = has_run || state.given_up.iter().any(fits);
                    let details = || format!("effect {position}, {request:?}, has none");
                    verdict.demand("a trace of each request", has_trace, details);
                    if !may_give_up {
                        verdict.demand("a run after the last request", has_run, details);
                    }
                }
                Effect::Served { start, earlier_runs } => {
                    judge_run(start, *earlier_runs, &effects[..position], &mut verdict);
                }
                _ => {}
            }
        }
        let lines = effects
            .iter()
            .enumerate()
            .map(|(position, effect)| format!("{position}: {effect:?}"));
        verdict.trace.extend(lines);
        verdict
            .trace
            .extend(state.given_up.iter().map(|trace| format!("given up: {trace:?}")));
        verdict
    }
}

/// The store rounds its times up to milliseconds, and the simulation down.
fn accounts_for(trace: &Trace, request: &Request) -> bool {
    trace.name == request.name && trace.subject == request.subject && request.at.is_none_or(|at| at <= trace.time + 1)
}

fn judge_run(start: &Trace, runs_at_start: usize, earlier: &[Effect], verdict: &mut Verdict) {
    let name = &start.name;
    let runs = count_runs(earlier, name);
    verdict.demand("one run at a time", runs_at_start == runs, || {
        format!("a run of {name} has started after {runs_at_start} others, and committed after {runs}")
    });
    let is_request = |effect: &&Effect| matches!(effect, Effect::Request(request) if request.name == name);
    let requests = earlier.iter().filter(is_request).count();
    verdict.demand("no more runs than requests", runs < requests, || {
        format!("{name} has another run after {runs} for {requests} requests")
    });
}
