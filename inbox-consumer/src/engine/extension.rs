//! [`Extension`]: hooks through which a feature validates a consumer's startup and runs its own background tasks.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{BoxFuture, join_all};
use inbox_core::Result;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::engine::parts::Parts;

/// A feature, such as timers, that plugs into the engine without the engine depending on it.
///
/// The engine calls the methods in the order of their declaration. An error stops the consumer.
#[async_trait]
pub(crate) trait Extension: Send + Sync {
    /// Rejects invalid settings before anything has started.
    fn check_settings(&self, _: &Parts) -> Result<()> {
        Ok(())
    }

    /// Spawns the feature's tasks. A task must wait for a shard to have [started](crate::engine::parts::Shard::started)
    /// before using it.
    fn start(&self, _: &Arc<Parts>, _: &mut Background) -> Result<()> {
        Ok(())
    }

    /// Validates a shard after its store first responds, and before the shard is marked as started.
    async fn check_shard(&self, _: &Parts, _shard_index: usize) -> Result<()> {
        Ok(())
    }
}

type Task = BoxFuture<'static, ()>;

/// A consumer's background tasks. They are spawned separately so that they keep running while a handler blocks its
/// thread. Dropping this value stops them.
pub(crate) struct Background {
    /// Cancelled when the shutdown begins, or the consumer is dropped.
    pub(crate) shutdown: CancellationToken,
    /// Cancelled when no worker is left, or the consumer is dropped.
    pub(crate) workers_ended: CancellationToken,
    /// Cancelled once the final acks have been sent and the broker is closed.
    pub(crate) broker_closed: CancellationToken,
    tasks: JoinSet<()>,
    lease_holders: Vec<JoinHandle<()>>,
    finalizers: JoinSet<()>,
    _cancel_on_drop: [DropGuard; 2],
    _runtime_waker: mpsc::Sender<()>,
}

impl Background {
    pub(super) fn new(parts: &Parts) -> Self {
        let shutdown = parts.shutdown.child_token();
        let workers_ended = CancellationToken::new();
        Self {
            _cancel_on_drop: [shutdown.clone().drop_guard(), workers_ended.clone().drop_guard()],
            shutdown,
            workers_ended,
            broker_closed: CancellationToken::new(),
            tasks: JoinSet::new(),
            lease_holders: Vec::new(),
            finalizers: JoinSet::new(),
            _runtime_waker: spawn_runtime_waker(),
        }
    }

    /// Runs a task until the consumer ends.
    pub(crate) fn spawn(&mut self, task: Task) {
        self.tasks.spawn(task);
    }

    /// Runs a task until the shutdown begins.
    pub(crate) fn spawn_until_shutdown(&mut self, task: Task) {
        let shutdown = self.shutdown.clone();
        self.spawn(Box::pin(async move {
            shutdown.run_until_cancelled(task).await;
        }));
    }

    /// Spawns a task that must exit on its own once `shutdown` or `workers_ended` is cancelled. The task is never
    /// aborted, so it can release its leases or finish its transaction even if the consumer is dropped.
    pub(crate) fn spawn_lease_holder(&mut self, task: Task) {
        self.lease_holders.push(tokio::spawn(task));
    }

    /// Spawns a task that must exit on its own once `broker_closed` is cancelled. Dropping the consumer aborts the
    /// task.
    pub(crate) fn spawn_finalizer(&mut self, task: Task) {
        self.finalizers.spawn(task);
    }

    pub(super) fn join_lease_holders(&mut self) -> impl Future<Output = ()> + use<> {
        let workers_ended = self.workers_ended.clone();
        let ended = join_all(self.lease_holders.drain(..));
        async move {
            workers_ended.cancel();
            ended.await;
        }
    }

    pub(super) async fn join_finalizers(&mut self) {
        self.broker_closed.cancel();
        while self.finalizers.join_next().await.is_some() {}
    }
}

/// Spawns an empty task every 100 ms until the returned sender is dropped. If a handler blocks the tokio thread that
/// drives the timers, another thread takes them over only when something wakes that thread.
fn spawn_runtime_waker() -> mpsc::Sender<()> {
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
