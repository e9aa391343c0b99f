//! [`DrainTask`]: stops a consumer that runs [until drained](super::Consumer::until_drained).

use std::sync::Arc;

use inbox_core::Result;
use tokio_util::sync::CancellationToken;

use crate::engine::extension::{Background, Extension};
use crate::engine::parts::Parts;
use crate::engine::parts::drain::Drain;
use crate::timers::{TimerTasks, Timers};

/// Replaces the background tasks of [`TimerTasks`], which fire at their own pace and never say that they are done.
pub(super) struct DrainTask {
    pub(super) drain: Arc<Drain>,
    pub(super) timers: TimerTasks,
}

impl Extension for DrainTask {
    fn check_settings(&self, parts: &Parts) -> Result<()> {
        self.timers.check_settings(parts)
    }

    fn start(&self, parts: &Arc<Parts>, background: &mut Background) -> Result<()> {
        let task = Task {
            parts: Arc::clone(parts),
            drain: Arc::clone(&self.drain),
            timers: self.timers.timers(parts),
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
                let idle = self.drain.wait();
                self.parts.shards[0].inbox.wake_consumers();
                idle.await
            };
            if self.stop.run_until_cancelled(round).await.is_some() && self.drain.progress() == before {
                self.parts.shutdown.cancel();
            }
        }
    }
}
