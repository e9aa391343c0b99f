//! [`StepMonitor`]: stores a running step's progress, and tells the step about a shutdown.

use std::convert::Infallible;
use std::future::pending;

use futures_util::future::{BoxFuture, join};
use inbox_core::for_consumers::queue::ProgressNote;
use inbox_core::for_consumers::{self, StepControl};
use inbox_core::{AfterUpdate, Result, Update};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::engine::job::{JobState, Origin};
use crate::engine::parts::{Parts, Shard};

pub(super) struct StepMonitor<'j> {
    parts: &'j Parts,
    job: &'j JobState,
    control: StepControl,
    /// The write in flight. It outlives [`run`](Self::run), and has a task of its own, because a step that blocks its
    /// thread would otherwise keep the row locked, and renewals would skip the row.
    write: JoinSet<Result<()>>,
}

impl<'j> StepMonitor<'j> {
    pub(super) fn new(parts: &'j Parts, job: &'j JobState, control: StepControl) -> Self {
        Self {
            parts,
            job,
            control,
            write: JoinSet::new(),
        }
    }

    /// Poll this alongside the step, and call [`finish`](Self::finish) when the step has ended.
    pub(super) fn run(&mut self) -> BoxFuture<'_, Infallible> {
        let (parts, job, control, write) = (self.parts, self.job, &self.control, &mut self.write);
        let forward_shutdown = async move {
            parts.shutdown.cancelled().await;
            control.stop();
        };
        let store_progress = async move {
            if job.origin != Origin::Store {
                return pending().await;
            }
            let (shard, mut stored) = (&parts.shards[job.shard], None);
            loop {
                // A renewal skips a locked row. Writing right after one keeps our lock far away from the next.
                shard.leases.renewed().await;
                let is_held = shard.leases.expires_at(job.message().lease(), Instant::now()).is_some();
                let latest = control.progress();
                if let Some(text) = latest.filter(|text| is_held && stored.as_ref() != Some(text)) {
                    write.spawn(write_progress(shard, job, text.clone()));
                    match write.join_next().await {
                        Some(Ok(Ok(()))) => stored = Some(text),
                        failure => tracing::debug!(parent: &job.span, ?failure, "cannot store a step's progress"),
                    }
                }
            }
        };
        Box::pin(async move { join(forward_shutdown, store_progress).await.1 })
    }

    /// Stops whatever the step has left running, and waits for the write in flight. If we dropped that write, it could
    /// still reach the store after the handler's transaction has locked the row, and wait there for the commit.
    pub(super) async fn finish(mut self) {
        drop(self.control);
        self.write.join_next().await;
    }
}

/// A failure of this write never affects the job.
fn write_progress(shard: &Shard, job: &JobState, text: String) -> impl Future<Output = Result<()>> + use<> {
    let (lease, mut notes) = (job.message().lease(), job.pending.read_notes());
    notes.progress = Some(ProgressNote {
        token: lease.token,
        text,
    });
    let updates = [Update::new(lease, AfterUpdate::KeepLease).notes(notes.to_json())];
    let inbox = shard.inbox.clone();
    async move { for_consumers::update(&inbox, &updates).await.map(drop) }
}
