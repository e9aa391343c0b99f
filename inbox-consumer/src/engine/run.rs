//! [`Engine`]: starts a consumer's components, runs its main loop and shuts it down.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join};
use futures_util::stream::FuturesUnordered;
use inbox_core::for_consumers::Reading;
use inbox_core::{Error, Result};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::broker::DeliveryOrder;
use crate::engine::counts::ConsumerCounts;
use crate::engine::dispatch::{Dispatcher, StartWorker, Work};
use crate::engine::extension::{Background, Extension};
use crate::engine::parts::Parts;
use crate::engine::source::broker::BrokerSource;
use crate::engine::source::gate::StartGate;
use crate::engine::start;
use crate::engine::status::RunningGuard;

/// A consumer that is about to run.
pub(crate) struct Engine {
    pub(crate) parts: Arc<Parts>,
    pub(crate) extensions: Vec<Box<dyn Extension>>,
    pub(crate) start_gate: StartGate,
    pub(crate) until: BoxFuture<'static, ()>,
}

impl Engine {
    /// Runs the consumer to completion, calling `start_worker` for each batch.
    pub(crate) async fn run(self, start_worker: StartWorker) -> Result<ConsumerCounts> {
        let stopping = self.serve(start_worker).await?;
        stopping.close().await
    }

    /// Runs until shutdown has begun and the workers have either finished or timed out.
    pub(crate) async fn serve(self, start_worker: StartWorker) -> Result<Stopping> {
        let Self {
            parts,
            extensions,
            start_gate,
            until,
        } = self;
        let running = parts.status.run(&parts.options);
        let reading = start::check(&parts, &extensions)?;
        start::log_settings(&parts);
        let mut background = start::background(&parts, &extensions)?;
        let error = OnceLock::new();
        let stop = |cause| {
            // Keep only the error that triggers the shutdown. Later errors just mean that the shutdown interrupted a
            // wait for the store.
            if !parts.shutdown.is_cancelled() {
                let _ = error.set(cause);
                parts.shutdown.cancel();
            }
        };

        let work = async {
            // Fetch nothing until at least one shard's store responds. Otherwise, each restart during a store outage
            // would fetch messages that it cannot process, and raise their delivery counts at the broker.
            let start = |shard_index| start::shard(&parts, &extensions, shard_index);
            let mut starts: FuturesUnordered<_> = (0..parts.shards.len()).map(start).collect();
            starts.next().await.transpose()?;
            let other_shards = async {
                while let Some(started) = starts.next().await {
                    started.unwrap_or_else(&stop);
                }
            };
            let order = match parts.options.ordering_key {
                Some(_) => parts.broker.keep_order(),
                None => DeliveryOrder::Unknown,
            };
            let role = start::election(&parts, &order, &mut background)?;
            let gate = start_gate(&parts, &role, &mut background);
            // Yield so that the background tasks start before a handler can block this thread. Tokio keeps the most
            // recently spawned task in this thread's LIFO slot, from which other threads cannot steal it.
            tokio::task::yield_now().await;
            let dispatcher = Dispatcher::new(&parts, role, BrokerSource::new(&parts, order, gate));
            join(other_shards, dispatcher.run(start_worker, &stop)).await;
            parts.acks.flush().await;
            Ok(())
        };
        let tenth_of_timeout = parts.options.shutdown_timeout / 10;
        let shutdown_started_at = OnceLock::new();
        let shutdown_deadline = async {
            parts.shutdown.run_until_cancelled(until).await;
            parts.shutdown.cancel();
            shutdown_started_at.get_or_init(Instant::now);
            sleep(9 * tenth_of_timeout).await;
        };
        tokio::select! {
            biased;
            result = work => result.unwrap_or_else(&stop),
            () = parts.commits.next.run(&parts.shards[0].inbox) => {}
            () = shutdown_deadline => tracing::warn!(
                code = "consumer_shutdown_timed_out",
                help = "Uncommitted writes are rolled back, and the next instance gets the messages. Check other \
                        services for duplicate calls. If this happens on every deployment, shorten the handlers or \
                        raise the consumer's `shutdown_timeout`.",
                "shutdown timed out, so the remaining handlers are canceled; unfinished messages will run again, \
                 which can repeat external effects"
            ),
        }
        parts.commits.next.close();

        let spent = shutdown_started_at.get().map_or(Duration::ZERO, Instant::elapsed);
        let is_available = parts.are_shards_available();
        Ok(Stopping {
            time_left: parts.options.shutdown_timeout.saturating_sub(spent),
            error: (error.into_inner()).or_else(|| parts.drain.as_ref()?.take_error(is_available)),
            parts,
            background,
            _reading: reading,
            _running: running,
        })
    }
}

/// How long a working broker gets to close, which includes awaiting an SQS long poll.
const BROKER_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A consumer whose main loop has ended, but which has not yet returned its unfinished messages.
pub(crate) struct Stopping {
    parts: Arc<Parts>,
    error: Option<Error>,
    time_left: Duration,
    background: Background,
    _reading: Option<Reading>,
    _running: RunningGuard,
}

impl Stopping {
    /// Returns the unfinished messages to the broker and the store. Drop all workers first.
    pub(crate) fn close(self) -> BoxFuture<'static, Result<ConsumerCounts>> {
        Box::pin(self.return_messages())
    }

    async fn return_messages(mut self) -> Result<ConsumerCounts> {
        let tenth_of_timeout = self.parts.options.shutdown_timeout / 10;
        let release = self.background.join_lease_holders();
        let time_left = tenth_of_timeout.max(self.time_left);
        let close_timeout = if self.parts.broker_health.is_down() {
            tenth_of_timeout
        } else {
            tenth_of_timeout.max(BROKER_CLOSE_TIMEOUT)
        };
        let close = async {
            let acks = &self.parts.acks;
            if timeout(tenth_of_timeout, acks.finish()).await.is_ok()
                && timeout(close_timeout, acks.close_broker()).await.is_ok()
            {
                // Wait for the background tasks' final writes. They may have to save the progress of hundreds of
                // partitions, so they get all that is left of the shutdown timeout.
                self.background.join_finalizers().await;
            }
        };
        let close = timeout(time_left, close);
        let _ = join(close, timeout(tenth_of_timeout, release)).await;
        self.error.map_or_else(|| Ok(self.parts.counts.get()), Err)
    }
}

/// Spawns `work`. Dropping the returned future cancels it.
pub(crate) fn spawn_abort_on_drop(work: Work) -> Work {
    let mut task = JoinSet::new();
    task.spawn(work);
    Box::pin(async { task.join_all().await.remove(0) })
}
