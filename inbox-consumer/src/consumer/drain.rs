//! [`DrainTask`]: stops a consumer that runs [until drained](super::Consumer::until_drained).

use std::sync::Arc;
use std::time::Duration;

use inbox_core::Result;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::engine::backlog::Backlog;
use crate::engine::extension::{Background, Extension};
use crate::engine::parts::Parts;
use crate::engine::parts::drain::Drain;
use crate::limits::RateLimits;
use crate::timers::{TimerTasks, Timers};

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Replaces the background tasks of [`TimerTasks`], which fire at their own pace and never say that they are done.
pub(super) struct DrainTask {
    pub(super) drain: Arc<Drain>,
    pub(super) timers: TimerTasks,
    pub(super) limits: Option<Arc<RateLimits>>,
}

impl Extension for DrainTask {
    fn check_settings(&self, parts: &Parts) -> Result<()> {
        self.timers.check_settings(parts)
    }

    fn start(&self, parts: &Arc<Parts>, background: &mut Background) -> Result<()> {
        let rate_limits = self.limits.iter().flat_map(|limits| limits.reasons());
        let concurrency_limits = parts.options.policies.concurrency_limits.iter();
        let reasons = rate_limits.chain(concurrency_limits.map(|limit| &*limit.reason));
        let task = Task {
            parts: Arc::clone(parts),
            drain: Arc::clone(&self.drain),
            timers: self.timers.timers(parts),
            reasons: reasons.map(Into::into).collect(),
            stop: background.shutdown.clone(),
        };
        background.spawn_lease_holder(Box::pin(task.run()));
        Ok(())
    }
}

struct Task {
    parts: Arc<Parts>,
    drain: Arc<Drain>,
    timers: Arc<Timers>,
    /// The wait reasons of the consumer's [backlogs](Backlog).
    reasons: Vec<String>,
    stop: CancellationToken,
}

impl Task {
    /// Works in rounds until one achieves nothing, because a handler can set a timer that is due at once.
    ///
    /// Schedules are evaluated only once. Otherwise, a schedule that recurs faster than its handler finishes would keep
    /// the consumer running forever.
    async fn run(self) {
        Arc::clone(&self.timers).run_schedules(self.stop.clone()).await;
        while !self.stop.is_cancelled() {
            let before = self.drain.progress();
            self.timers.fire_all_due(&self.stop).await;
            let round = async {
                self.wake_backlogs().await;
                let idle = self.drain.wait();
                self.parts.shards[0].inbox.wake_consumers();
                idle.await
            };
            if self.stop.run_until_cancelled(round).await.is_some() && self.drain.progress() == before {
                self.parts.shutdown.cancel();
            }
        }
    }

    /// Makes one message of each backlog due. The limit then either runs that message, which leads to another round, or
    /// returns it to the store. The usual searches back off, so the consumer can be idle although a limit has capacity.
    async fn wake_backlogs(&self) {
        for shard in self.parts.shards.iter().filter(|shard| !shard.pause.is_on()) {
            for reason in &self.reasons {
                let mut backlog = Backlog::new(shard, reason);
                while let Err(error) = backlog.search(1).await {
                    if !error.is_retryable() {
                        self.drain.fail(error);
                        break;
                    }
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}
