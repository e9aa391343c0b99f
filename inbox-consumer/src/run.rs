//! Starts the parts of a consumer, and shuts them down.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, join, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use inbox_core::for_consumers::{Reading, meter};
use inbox_core::{Error, Result, Transactions};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::broker::{Broker, DeliveryOrder};
use crate::checkpointing::Checkpointing;
use crate::checkpoints::Keepers;
use crate::counts::ConsumerCounts;
use crate::dispatch::{Dispatcher, StartWorker, Work};
use crate::id_guard::Ids;
use crate::options::{Clock, Sources, StepMode};
use crate::parts::Parts;
use crate::retention::{AgeCheck, Retention};
use crate::source::broker::BrokerSource;
use crate::source::store::keep_listening;
use crate::standby::{Election, Role};
use crate::status::Running;
use crate::timers::Timers;
use crate::{limits, start};

/// A consumer that is about to run.
pub(crate) struct Run {
    pub(crate) parts: Arc<Parts>,
    pub(crate) until: BoxFuture<'static, ()>,
}

impl Run {
    /// Runs the consumer with a worker for each batch.
    pub(crate) async fn run(self, start_worker: StartWorker) -> Result<ConsumerCounts> {
        let stopping = self.serve(start_worker).await?;
        stopping.close().await
    }

    /// Runs until the shutdown has begun, and the workers have finished or their time is up.
    pub(crate) async fn serve(self, start_worker: StartWorker) -> Result<Stopping> {
        let Self { parts, until } = self;
        let running = parts.status.run(&parts.options);
        let reading = start::check(&parts)?;
        let ids = Ids::of(&parts)?;
        let mut background = Background::start(&parts)?;
        let mut keepers = Keepers::default();
        let error = OnceLock::new();
        let stop = |cause| {
            // Errors during the shutdown only say that the consumer has stopped waiting for the store.
            if !parts.shutdown.is_cancelled() {
                let _ = error.set(cause);
                parts.shutdown.cancel();
            }
        };

        let work = async {
            // Fetch nothing until the store answers. Otherwise, each restart during an outage would increase the
            // delivery counts.
            let has_log = parts.options.checkpointing != Checkpointing::Off && parts.broker.log().is_some();
            let start = async |(position, shard)| {
                let limits = parts.limits.as_deref().filter(|_| position == 0);
                start::shard(
                    shard,
                    parts.options.group,
                    ids.as_ref(),
                    has_log,
                    Retention::of(&parts.options, shard).as_ref(),
                    limits,
                )
                .await
            };
            let mut starts: FuturesUnordered<_> = parts.shards.iter().enumerate().map(start).collect();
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
            let role = background.elect(&parts, &order)?;
            let gate = keepers.start(&parts, &role);
            // Let the tasks start, because other threads cannot take over the one that was spawned last.
            tokio::task::yield_now().await;
            let age_check = AgeCheck::new(parts.options.retention);
            let dispatcher = Dispatcher::new(&parts, role, BrokerSource::new(&parts, order, age_check, gate));
            join(other_shards, dispatcher.run(start_worker, &stop)).await;
            parts.acks.flush().await;
            Ok(())
        };
        let tenth = parts.options.shutdown_timeout / 10;
        let shutdown_began = OnceLock::new();
        let time_is_up = async {
            parts.shutdown.run_until_cancelled(until).await;
            parts.shutdown.cancel();
            shutdown_began.get_or_init(Instant::now);
            sleep(9 * tenth).await;
        };
        tokio::select! {
            biased;
            result = work => result.unwrap_or_else(&stop),
            () = parts.commits.head_start.keep_offering(&parts.shards[0].inbox), if begins_early(&parts) => {}
            () = time_is_up => tracing::warn!("the shutdown takes too long; cancelling the remaining handlers"),
        }

        let spent = shutdown_began.get().map_or(Duration::ZERO, Instant::elapsed);
        Ok(Stopping {
            time_left: parts.options.shutdown_timeout.saturating_sub(spent),
            error: error.into_inner(),
            parts,
            keepers,
            background,
            _reading: reading,
            _running: running,
        })
    }
}

/// A consumer whose loop has ended.
pub(crate) struct Stopping {
    parts: Arc<Parts>,
    error: Option<Error>,
    time_left: Duration,
    keepers: Keepers,
    background: Background,
    _reading: Option<Reading>,
    _running: Running,
}

impl Stopping {
    /// Returns the unfinished messages to the broker and the store. Drop all workers first.
    pub(crate) fn close(self) -> BoxFuture<'static, Result<ConsumerCounts>> {
        Box::pin(self.return_messages())
    }

    async fn return_messages(mut self) -> Result<ConsumerCounts> {
        let tenth = self.parts.options.shutdown_timeout / 10;
        let close = async {
            if timeout(tenth, self.parts.acks.close()).await.is_ok() {
                // Hundreds of checkpoints may use the time that the handlers have left.
                self.keepers.close().await;
            }
        };
        let close = timeout(tenth.max(self.time_left), close);
        let _ = join(close, timeout(tenth, self.background.release_leases())).await;
        self.error.map_or_else(|| Ok(self.parts.counts.get()), Err)
    }
}

/// Spawns `work`. Dropping the returned future cancels it.
pub(crate) fn in_own_task(work: Work) -> Work {
    let mut task = JoinSet::new();
    task.spawn(work);
    Box::pin(async { task.join_all().await.remove(0) })
}

/// With shards, it is unknown whose transaction is next. With a step, the transaction would wait for it.
fn begins_early(parts: &Parts) -> bool {
    parts.options.step == StepMode::None && matches!(&parts.shards[..], [only] if only.inbox.store().can_begin_early())
}

/// Work in separate tasks, so that it continues while a handler blocks its thread. It ends with this value.
struct Background {
    tasks: JoinSet<()>,
    /// Tasks that release their leases or finish their transaction after `stop`, even if the consumer is dropped.
    lease_holders: Vec<JoinHandle<()>>,
    stop: CancellationToken,
    /// Stops the timers if the consumer is dropped.
    timers: Option<DropGuard>,
    _waking: mpsc::Sender<()>,
}

impl Background {
    fn start(parts: &Arc<Parts>) -> Result<Self> {
        let mut this = Self {
            tasks: JoinSet::new(),
            lease_holders: Vec::new(),
            stop: CancellationToken::new(),
            timers: None,
            _waking: keep_waking(),
        };
        this.tasks.spawn(Arc::clone(&parts.acks).keep_sending());
        this.tasks.spawn(Arc::clone(&parts.acks).keep_extending());
        if parts.options.sources != Sources::Store {
            let pinging = Arc::clone(&parts.broker_health).keep_pinging(Arc::clone(&parts.broker));
            this.until(&parts.shutdown, pinging);
        }
        let inboxes = parts.shards.iter().map(|shard| shard.inbox.clone());
        this.tasks.spawn(meter::keep_recording_shards(inboxes.collect()));
        for shard in &parts.shards {
            if let Some(retention) = Retention::of(&parts.options, shard) {
                this.tasks.spawn(retention.purging(shard)?);
            }
            let (pause, started) = (Arc::clone(&shard.pause), shard.started());
            let looking = pause.keep_looking(shard.inbox.clone(), Arc::clone(&shard.health));
            this.tasks.spawn(started.then(|_| looking));
            let pinging = Arc::clone(&shard.health).keep_pinging(shard.inbox.clone());
            this.until(&parts.shutdown, shard.started().then(|_| pinging));
            // With a broker, nearly all messages come from there, so a connection for listening is not worth it.
            if parts.options.sources == Sources::Store {
                let listening = keep_listening(shard.inbox.clone());
                this.tasks.spawn(shard.started().then(|_| listening));
            }
            let renewing = Arc::clone(&shard.leases).keep_renewing(this.stop.clone());
            this.lease_holders.push(tokio::spawn(renewing));
        }
        if parts.options.clock == Clock::OfTheStore {
            this.keep_time(parts);
        }
        Ok(this)
    }

    /// Starts the tasks for timers, schedules and rate limits.
    fn keep_time(&mut self, parts: &Arc<Parts>) {
        let (timers, stop) = (Timers::new(parts), parts.shutdown.child_token());
        for position in 0..parts.shards.len() {
            let firing = Arc::clone(&timers).keep_firing(position, stop.clone());
            self.lease_holders.push(tokio::spawn(firing));
        }
        if !parts.options.schedules.is_empty() {
            self.lease_holders
                .push(tokio::spawn(timers.keep_visiting(stop.clone())));
        }
        let own = Arc::clone(parts);
        let is_available = move |position: usize| own.shards[position].health.is_available();
        let own = Arc::clone(parts);
        let is_paused = move |position: usize| own.shards[position].pause.is_on();
        self.until(
            &stop,
            limits::keep_tending(Arc::clone(&parts.home), parts.limits.clone(), is_available, is_paused),
        );
        self.timers = Some(stop.drop_guard());
    }

    fn until(&mut self, stop: &CancellationToken, task: impl Future<Output = ()> + Send + 'static) {
        let stop = stop.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(task).await;
        });
    }

    /// Returns the consumer's role, which changes only if the broker needs a single active consumer.
    fn elect(&mut self, parts: &Parts, order: &DeliveryOrder) -> Result<watch::Receiver<Result<Role>>> {
        let DeliveryOrder::KeptForOneClient { subscription } = order else {
            return Ok(watch::channel(Ok(Role::Active)).1);
        };
        let election = Election::new(&parts.shards[0], subscription, parts.broker.ack_deadline())?;
        let (sender, role) = watch::channel(Ok(Role::Undecided));
        self.lease_holders.push(tokio::spawn(election.run(
            sender,
            Arc::clone(&parts.broker_health),
            self.stop.clone(),
        )));
        Ok(role)
    }

    async fn release_leases(&mut self) {
        self.stop.cancel();
        join_all(self.lease_holders.drain(..)).await;
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Wakes the runtime regularly until the returned sender is dropped. If a handler blocks the thread that drives the
/// timers, another thread takes over, but only when something wakes it.
fn keep_waking() -> mpsc::Sender<()> {
    let (sender, stopped) = mpsc::channel();
    let runtime = Handle::current();
    if runtime.runtime_flavor() == RuntimeFlavor::CurrentThread {
        return sender;
    }
    std::thread::spawn(move || {
        while stopped.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout) {
            runtime.spawn(async {});
        }
    });
    sender
}
