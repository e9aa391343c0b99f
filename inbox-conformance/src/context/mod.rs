//! [`Context`], which every law uses.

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

/// Longer than the time limit of any law.
const ENDLESS_WAIT: Duration = Duration::from_secs(24 * 60 * 60);

/// What a law has done so far. The runner reports this if the law fails or hangs.
#[derive(Debug, Default)]
pub(crate) struct Log {
    pub(crate) case: String,
    pub(crate) likely_cause: String,
    pub(crate) steps: Vec<String>,
    /// The last answer after which a consumer tried again.
    pub(crate) last_retry: Option<String>,
}

/// Gives a law its fixture, new message ids, and a log.
#[derive(Clone)]
pub(crate) struct Context(Arc<Shared>);

struct Shared {
    fixture: Box<dyn AnyFixture>,
    heavy: bool,
    log: Mutex<Log>,
    last_id: AtomicU64,
    /// What the law's first store has stated.
    largest_batch: OnceLock<Option<NonZeroUsize>>,
    /// The first consumer of a law creates it, because some laws begin without setup.
    control_group: OnceCell<Option<ControlGroup>>,
}

impl Context {
    pub(crate) fn new(fixture: Box<dyn AnyFixture>, heavy: bool) -> Self {
        Self(Arc::new(Shared {
            fixture,
            heavy,
            log: Mutex::default(),
            last_id: AtomicU64::new(0),
            largest_batch: OnceLock::new(),
            control_group: OnceCell::new(),
        }))
    }

    pub(crate) fn fixture(&self) -> &dyn AnyFixture {
        &*self.0.fixture
    }

    /// For work that is no law.
    pub(crate) fn without_control_group(self) -> Self {
        let _ = self.0.control_group.set(None);
        self
    }

    /// Prepares the law for a store that is set up.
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

    /// Starts a new case with an empty log. `likely_cause` explains failures of this case.
    pub(crate) fn case(&self, case: impl Into<String>, likely_cause: impl Into<String>) {
        *self.log() = Log {
            case: case.into(),
            likely_cause: likely_cause.into(),
            ..Log::default()
        };
    }

    /// Ends the law unless the store has the optional part that it tests.
    pub(crate) fn needs(&self, has_part: bool, reason: impl fmt::Display) -> Check {
        if has_part {
            return Ok(());
        }
        self.case(
            "a store whose fixture promises this law",
            "a method is not implemented or not forwarded, or `Fixture::promises` should return false",
        );
        Err(Problem {
            lack: Some(reason.to_string()),
            ..Problem::new("that the store has what the law tests", reason)
        })
    }

    /// Ends the law if a call of an optional method was unsupported. Make the call after setup, because a store may
    /// support a method only if it finds a table or an index.
    pub(crate) fn needs_method<T>(&self, called: inbox_core::Result<T>) -> Check {
        match called {
            Err(error) => self.needs(error.kind() != ErrorKind::Unsupported, error),
            Ok(_) => Ok(()),
        }
    }

    /// Logs what the law does next.
    pub(crate) fn step(&self, step: impl Into<String>) {
        self.log().steps.push(step.into());
    }

    /// Returns `ordinary` or, in the heavy suite, `heavy`.
    pub(crate) fn scale(&self, ordinary: usize, heavy: usize) -> usize {
        if self.0.heavy { heavy } else { ordinary }
    }

    pub(crate) fn largest_batch(&self) -> Option<NonZeroUsize> {
        *self.0.largest_batch.get()?
    }

    /// Returns how many of so many messages fit in one transaction.
    pub(crate) fn clamp_batch(&self, messages: usize) -> usize {
        self.largest_batch()
            .map_or(messages, |largest| messages.min(largest.get()))
    }

    /// Splits messages into as few transactions as the store allows.
    pub(crate) fn batches<'m, T>(&self, messages: &'m [T]) -> std::slice::Chunks<'m, T> {
        messages.chunks(self.clamp_batch(usize::MAX))
    }

    /// Returns how long to let another consumer run while a transaction is open. If this time is too short, a law may
    /// miss a mistake, but it never fails for a correct store.
    pub(crate) fn head_start(&self) -> Duration {
        Duration::from_millis(if self.0.heavy { 200 } else { 40 })
    }

    /// Returns how long to wait for something that `law` recommends. If the fixture promises it, only the law's time limit
    /// ends the wait, so that a slow machine fails no test.
    pub(crate) fn recommendation_timeout(&self, law: Law) -> Duration {
        if self.fixture().promises(law) {
            ENDLESS_WAIT
        } else {
            50 * self.head_start()
        }
    }

    /// Returns an id that no message had before. The ids are the same in every run.
    pub(crate) fn new_id(&self) -> MessageId {
        nth_id(self.0.last_id.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Returns new ids in ascending order, as stores receive them in a batch.
    pub(crate) fn new_ids(&self, count: usize) -> Vec<MessageId> {
        let mut ids: Vec<MessageId> = (0..count).map(|_| self.new_id()).collect();
        ids.sort_unstable();
        ids
    }

    /// Repeats `call` as long as it fails with a retryable error. The time limit of the law ends this.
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

    /// Logs the answer that makes another attempt necessary, and waits a moment.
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
            found,
        )
    }
}
