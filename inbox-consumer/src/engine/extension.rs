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

    /// Spawns the feature's tasks. The stores may not be ready yet, so a task must wait until a shard has
    /// [started](crate::engine::parts::Shard::started) before using that shard.
    fn start(&self, _: &Arc<Parts>, _: &mut Background) -> Result<()> {
        Ok(())
    }

    /// Validates a shard after its store first responds, and before the shard is marked as started.
    async fn check_shard(&self, _: &Parts, _shard_index: usize) -> Result<()> {
        Ok(())
    }
}

type Task = BoxFuture<'static, ()>;

/// A consumer's background tasks. Dropping this value stops them.
///
/// Each runs as its own tokio task, so it keeps running even if a handler blocks the consumer's thread.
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

    /// Spawns a task that has to clean up before it exits, for example by releasing a lease or finishing a transaction.
    ///
    /// The task is never aborted, even if the consumer is dropped. It must exit on its own once `shutdown` or
    /// `workers_ended` is cancelled.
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

/// Keeps tokio's timers firing while a handler blocks a thread, until the returned sender is dropped.
///
/// One runtime thread at a time drives the timers. If a handler blocks that thread, an idle thread can take over, but
/// only after something wakes it. We wake an idle thread every 100 ms by spawning an empty task.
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
