//! [`process`]: runs a batch from its claims to its acks.

mod admission;
mod apply;
mod blocking;
pub(crate) mod calls;
mod diagnosis;
pub(crate) mod duplicates;
mod early_end;
pub(crate) mod guard;
mod id_collision;
mod idle;
mod phases;
mod rescue;
mod stale;
mod step_monitor;
mod tombstones;
mod transaction;

use inbox_core::Result;

pub(crate) use self::apply::{ResultCollector, WorkerOutput};
use self::calls::{Application, run_handlers};
use self::phases::Worker;
use crate::engine::parts::Parts;
use crate::engine::scheduler::Batch;

/// Runs one transaction for a batch, and then acts on each message's outcome, for example by acking or requeuing it. An
/// error stops the consumer.
pub(crate) async fn process(parts: &Parts, application: &impl Application, batch: Batch) -> Result<WorkerOutput> {
    let mut worker = Worker::admit(parts, batch).await?;
    application.prepare(worker.step_calls()).await;
    let result = match worker.begin().await {
        Ok(mut tx) => {
            let handled = run_handlers(application, parts, worker.shard, &mut tx, &mut worker.jobs).await;
            worker.end(tx, handled).await
        }
        Err(abort) => Err(abort),
    };
    worker.finish(result).await
}
