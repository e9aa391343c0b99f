//! [`Context`], the state of one running law (conformance test).

pub(crate) mod control_group;
mod ids;
mod problem;
mod tasks;

use std::fmt;
use std::future::Future;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use inbox_core::{ErrorKind, MessageId};
use tokio::sync::OnceCell;

use self::control_group::ControlGroup;
pub(crate) use self::ids::{effect_of, group_named, id_of, nth_id};
pub(crate) use self::problem::{Because, Check, Problem, UNKNOWN_CAUSE, describe, expect, recommend};
pub(crate) use self::tasks::Tasks;
use crate::Law;
use crate::erased::{AnyFixture, Store};
use crate::gap::{Gap, Hook};

/// A wait that is longer than any test's timeout, and therefore never ends on its own.
const ENDLESS_WAIT: Duration = Duration::from_secs(24 * 60 * 60);

/// What the running test has done so far. The runner reports this log if the test fails or hangs.
#[derive(Debug, Default)]
pub(crate) struct Log {
    pub(crate) case: String,
    pub(crate) likely_cause: String,
    pub(crate) steps: Vec<String>,
    /// The error or `InFlight` result that most recently made a consumer retry. Reported if the test times out.
    pub(crate) last_retry: Option<String>,
}

/// Gives a running test its fixture, fresh message ids and a step log.
#[derive(Clone)]
pub(crate) struct Context(Arc<Shared>);

struct Shared {
    fixture: Box<dyn AnyFixture>,
    heavy: bool,
    log: Mutex<Log>,
    gaps: Mutex<Vec<Gap>>,
    last_id: AtomicU64,
    /// The batch size limit reported by the first store that the test opened.
    largest_batch: OnceLock<Option<NonZeroUsize>>,
    /// An extra consumer group that must be unchanged after the test, to show that the store keeps groups apart. It is
    /// created with the test's first consumer, because some tests start before the store's tables exist.
    control_group: OnceCell<Option<ControlGroup>>,
}

impl Context {
    pub(crate) fn new(fixture: Box<dyn AnyFixture>, heavy: bool) -> Self {
        Self(Arc::new(Shared {
            fixture,
            heavy,
            log: Mutex::default(),
            gaps: Mutex::default(),
            last_id: AtomicU64::new(0),
            largest_batch: OnceLock::new(),
            control_group: OnceCell::new(),
        }))
    }

    pub(crate) fn fixture(&self) -> &dyn AnyFixture {
        &*self.0.fixture
    }

    /// Disables the control group (the group that tests must leave unchanged), for runs that never check it, such as
    /// benchmarks.
    pub(crate) fn without_control_group(self) -> Self {
        let _ = self.0.control_group.set(None);
        self
    }

    /// Remembers the store's batch size limit, and creates the control group (a consumer group that the test must leave
    /// unchanged). Only the first call has an effect. The store must be set up.
    pub(crate) async fn init_for_store(&self, store: &Store) {
        self.0.largest_batch.get_or_init(|| store.largest_batch());
        let create = || ControlGroup::create(store, self.clamp_batch(usize::MAX));
        self.0.control_group.get_or_init(create).await;
    }

    pub(crate) fn control_group(&self) -> Option<&ControlGroup> {
        self.0.control_group.get()?.as_ref()
    }

    pub(crate) fn log(&self) -> MutexGuard<'_, Log> {
        self.0.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a new test case and clears the step log. If the case fails, the report suggests `likely_cause`.
    pub(crate) fn case(&self, case: impl Into<String>, likely_cause: impl Into<String>) {
        *self.log() = Log {
            case: case.into(),
            likely_cause: likely_cause.into(),
            ..Log::default()
        };
    }

    /// Ends the test early if `has_part` is `false`, which means that the store lacks the optional feature under test.
    ///
    /// The test then counts as skipped. It counts as failed if `Fixture::promises` says that the store has the feature.
    pub(crate) fn needs(&self, has_part: bool, reason: impl fmt::Display) -> Check {
        if has_part {
            return Ok(());
        }
        self.case(
            "a store that has this capability according to `Fixture::promises`",
            "a method is not implemented or not forwarded, or `Fixture::promises` should return false",
        );
        Err(Problem {
            lack: Some(reason.to_string()),
            ..Problem::new("a store that supports the capability under test", reason)
        })
    }

    /// Ends the test early if `called`, the result of an optional store method, is an `Unsupported` error. See
    /// [`needs`](Self::needs) for how that is reported.
    ///
    /// Set up the store before calling the optional method, which may be unsupported until its table or index exists.
    pub(crate) fn needs_method<T>(&self, called: inbox_core::Result<T>) -> Check {
        match called {
            Err(error) => self.needs(error.kind() != ErrorKind::Unsupported, error),
            Ok(_) => Ok(()),
        }
    }

    /// Records that a check cannot run because the fixture lacks `hook`. The rest of the test still runs.
    pub(crate) fn note_gap(&self, hook: Hook, risk: &'static str) -> Gap {
        let gap = Gap::new(hook, self.fixture().is_key_value(), risk);
        let mut gaps = self.gaps();
        if !gaps.contains(&gap) {
            gaps.push(gap);
        }
        gap
    }

    /// Records that the whole test cannot run because the fixture lacks `hook`. Return the result to skip the test.
    pub(crate) fn cannot_verify(&self, hook: Hook, risk: &'static str) -> Problem {
        let reason = format!("not verified; {}", self.note_gap(hook, risk).fix);
        let problem = Problem::new("a fixture that can run this test", &reason);
        Problem {
            lack: Some(reason),
            ..problem.in_any_store_because("the fixture lacks a method, so this is not a bug in the store")
        }
    }

    pub(crate) fn gaps(&self) -> MutexGuard<'_, Vec<Gap>> {
        self.0.gaps.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Logs the test's next step, for the failure report.
    pub(crate) fn step(&self, step: impl Into<String>) {
        self.log().steps.push(step.into());
    }

    /// Picks a workload size: `heavy` in the heavy suite, and `ordinary` otherwise.
    pub(crate) fn scale(&self, ordinary: usize, heavy: usize) -> usize {
        if self.0.heavy { heavy } else { ordinary }
    }

    pub(crate) fn largest_batch(&self) -> Option<NonZeroUsize> {
        *self.0.largest_batch.get()?
    }

    /// Limits a message count to the store's maximum batch size per transaction.
    pub(crate) fn clamp_batch(&self, messages: usize) -> usize {
        self.largest_batch()
            .map_or(messages, |largest| messages.min(largest.get()))
    }

    /// Splits messages into as few transactions as the store allows.
    pub(crate) fn batches<'m, T>(&self, messages: &'m [T]) -> std::slice::Chunks<'m, T> {
        messages.chunks(self.clamp_batch(usize::MAX))
    }

    /// Returns how long to let another consumer run while a transaction is open. If this is too short, a test may miss
    /// a bug, but it never fails a correct store.
    pub(crate) fn head_start(&self) -> Duration {
        Duration::from_millis(if self.0.heavy { 200 } else { 40 })
    }

    /// Returns how long the test `law` waits for optional behavior, such as a notification.
    ///
    /// If the store's author has declared that the store has this behavior (`Fixture::promises`), giving up fails the
    /// test. In that case we wait until the whole test times out, so that a slow machine does not cause a failure.
    pub(crate) fn recommendation_timeout(&self, law: Law) -> Duration {
        if self.fixture().promises(law) {
            ENDLESS_WAIT
        } else {
            50 * self.head_start()
        }
    }

    /// Returns a message id that this test has not used yet. The sequence of ids is deterministic.
    pub(crate) fn new_id(&self) -> MessageId {
        nth_id(self.0.last_id.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Returns new ids in ascending order, which is the order that `try_claim_batch` requires.
    pub(crate) fn new_ids(&self, count: usize) -> Vec<MessageId> {
        let mut ids: Vec<MessageId> = (0..count).map(|_| self.new_id()).collect();
        ids.sort_unstable();
        ids
    }

    /// Retries `call` for as long as it fails with a retryable error. Only the test's timeout bounds the retries.
    pub(crate) async fn retry<T, C>(&self, mut call: impl FnMut() -> C) -> Check<T>
    where
        C: Future<Output = inbox_core::Result<T>>,
    {
        loop {
            match call().await {
                Err(error) if error.is_retryable() => self.backoff_after(describe(&error)).await,
                result => return Ok(result?),
            }
        }
    }

    /// Records why a retry is needed, for the timeout report, and sleeps briefly before the retry.
    pub(crate) async fn backoff_after(&self, reason: String) {
        self.log().last_retry = Some(reason);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }

    /// Checks the number of committed effects of a message.
    pub(crate) async fn expect_effects(&self, id: MessageId, count: u64) -> Check {
        let found = self.fixture().count_effects(&effect_of(id)).await?;
        expect(
            found == count,
            format!("{count} committed effect(s) of message {id}"),
            format!("{found} committed effect(s)"),
        )
    }
}
