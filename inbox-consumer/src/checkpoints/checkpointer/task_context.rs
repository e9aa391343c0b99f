//! [`TaskContext`]: the state shared by all partition tasks of one checkpointer.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use inbox_core::Result;
use inbox_core::for_consumers::meter;
use inbox_core::uuid::Uuid;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, mpsc, watch};
use tokio::time::Instant;

use super::poller::ShardPoller;
use super::read_limiter::ReadLimiter;
use super::timer_guard::TimerGuard;
use crate::checkpoints::doubt::Doubts;
use crate::checkpoints::evidence::Seal;
use crate::checkpoints::gate::{CheckpointerEvent, PartitionGates};
use crate::checkpoints::servers::{Failure, ShardContext};
use crate::checkpoints::shards::Shards;
use crate::engine::options::Options;
use crate::engine::outage::{Outage, is_fatal};
use crate::engine::source::standby::Role;

/// How long failures may delay the [first fetch](CheckpointerEvent::Ready). Deliveries can be processed while the log
/// is unreadable, so we do not wait for good.
const FIRST_FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The checkpointer's connection to the consumer loop and to the [gate](crate::checkpoints::gate).
pub(crate) struct GateHandle {
    pub(crate) partitions: Arc<Mutex<PartitionGates>>,
    pub(crate) events: mpsc::UnboundedSender<(usize, CheckpointerEvent)>,
    pub(crate) role: watch::Receiver<Result<Role>>,
}

pub(super) struct TaskContext<'s> {
    pub(super) options: &'s Options,
    pub(super) shard: &'s ShardContext,
    pub(super) shards: &'s Shards,
    pub(super) seal: &'s Seal,
    pub(super) gate: &'s GateHandle,
    /// A random id for this process. When several processes read the same partition (JetStream), the checkpoint lists
    /// them by this id.
    pub(super) process_id: u64,
    pub(super) poller: ShardPoller<'s>,
    pub(super) read_limiter: ReadLimiter,
    pub(super) doubts: Doubts,
    pub(super) timer_guard: TimerGuard,
    pub(super) has_warned_of_skips: AtomicBool,
    /// Whether this process derives message ids differently from the process that wrote the checkpoints. We find out by
    /// rereading an [anchor](inbox_core::operators::Anchor). The first such comparison decides for all partitions.
    pub(super) has_other_ids: OnceCell<bool>,
    is_ready: AtomicBool,
    /// When a failure first delayed the first fetch.
    delayed_since: OnceLock<Instant>,
    warning: SharedGuard<()>,
    outage: SharedGuard<Outage>,
}

/// A lazily created value that is shared among partitions, and dropped when the last of them releases it.
struct SharedGuard<T>(Mutex<Weak<T>>);

impl<T> SharedGuard<T> {
    fn get_or_create(&self, create: impl FnOnce() -> T) -> Arc<T> {
        let mut current = self.0.lock();
        let guard = current.upgrade().unwrap_or_else(|| Arc::new(create()));
        *current = Arc::downgrade(&guard);
        guard
    }
}

/// Keeps the partition tasks from reporting one ongoing problem many times.
///
/// A task fills its guard when an operation fails, and resets it when the operation succeeds. We log a warning only if
/// all guards were empty. A reported outage lasts until no guard refers to it.
#[derive(Default)]
pub(super) struct FailureGuard {
    warning: Option<Arc<()>>,
    outage: Option<Arc<Outage>>,
}

impl<'s> TaskContext<'s> {
    pub(super) fn new(
        options: &'s Options,
        shard: &'s ShardContext,
        shards: &'s Shards,
        seal: &'s Seal,
        gate: &'s GateHandle,
        poller: ShardPoller<'s>,
    ) -> Self {
        Self {
            options,
            shard,
            shards,
            seal,
            gate,
            process_id: Uuid::new_v4().as_u64_pair().1,
            poller,
            read_limiter: ReadLimiter::new(),
            doubts: Doubts::default(),
            timer_guard: TimerGuard::default(),
            has_warned_of_skips: AtomicBool::new(false),
            has_other_ids: OnceCell::new(),
            is_ready: AtomicBool::new(false),
            delayed_since: OnceLock::new(),
            warning: SharedGuard(Mutex::default()),
            outage: SharedGuard(Mutex::default()),
        }
    }

    pub(super) fn send_event(&self, event: CheckpointerEvent) {
        // The consumer's loop may have ended.
        let _ = self.gate.events.send((self.shard.index, event));
    }

    pub(super) fn signal_ready(&self) {
        if !self.is_ready.swap(true, Ordering::Relaxed) {
            self.send_event(CheckpointerEvent::Ready);
        }
    }

    /// Lets the consumer fetch although a checkpoint may still be closed, once it has waited long enough for that.
    pub(super) fn signal_ready_if_overdue(&self) {
        if self.shard.log.is_none() || self.delayed_since.get_or_init(Instant::now).elapsed() >= FIRST_FETCH_TIMEOUT {
            self.signal_ready();
        }
    }

    pub(super) fn is_active(&self) -> bool {
        matches!(*self.gate.role.borrow(), Ok(Role::Active))
    }

    /// Logs a temporary failure. If deliveries are blocked until we decide whether they are replays
    /// (`has_pending_checks`), also reports it as an outage.
    ///
    /// Returns the failure as an error if it is permanent and the checkpointer must stop.
    pub(super) fn report_failure(
        &self,
        failure: Failure,
        has_pending_checks: bool,
        failure_guard: &mut FailureGuard,
    ) -> Result<(), Failure> {
        let (shard, group) = (self.shard, self.shard.store.group());
        let (error, outage) = match failure {
            Failure::Store(error) if is_fatal(&error, self.poller.has_succeeded()) => return Err(error.into()),
            Failure::Loss(_) | Failure::NoLog(_) => return Err(failure),
            Failure::Store(error) | Failure::Shard(error) => {
                let outage = has_pending_checks.then(|| shard.health.report(&error));
                (error, outage)
            }
            Failure::Log(error) => (
                error,
                has_pending_checks.then(|| Outage::gauge_only(meter::broker_outage(group))),
            ),
        };
        failure_guard.outage = outage.map(|outage| self.outage.get_or_create(|| outage));
        let warn = || {
            if shard.log.is_some() {
                tracing::warn!(
                    code = "checkpoint_update_failed",
                    %group, error = format!("{error:#}"),
                    help = "If this persists, fix the database or broker problem in `error`. Reprocessing after a \
                            database restore or failover may also wait until then. See \
                            docs/src/runbooks/old-records.md.",
                    "could not update the checkpoints, retrying; this loses no data, but some messages and the purging \
                     of old records may wait"
                );
            }
        };
        failure_guard.warning = Some(self.warning.get_or_create(warn));
        Ok(())
    }
}
