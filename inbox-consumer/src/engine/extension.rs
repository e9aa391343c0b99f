//! [`Extension`]: how a feature checks the start of a consumer, and works beside its loop.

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

/// A feature that the engine does not know by name. The engine calls these methods in this order, and an error ends it.
#[async_trait]
pub(crate) trait Extension: Send + Sync {
    /// Refuses settings that cannot work, before anything has started.
    fn check_settings(&self, _: &Parts) -> Result<()> {
        Ok(())
    }

    /// Spawns its tasks. Those that use a shard have to wait until it has [started](crate::engine::parts::Shard::started).
    fn start(&self, _: &Arc<Parts>, _: &mut Background) -> Result<()> {
        Ok(())
    }

    /// Runs when the shard at this position first answers, and before it starts.
    async fn check_shard(&self, _: &Parts, _shard_index: usize) -> Result<()> {
        Ok(())
    }
}

type Task = BoxFuture<'static, ()>;

/// Work in separate tasks, so that it continues while a handler blocks its thread. It ends with this value.
pub(crate) struct Background {
    /// Cancelled when the shutdown begins, or the consumer is dropped.
    pub(crate) shutdown: CancellationToken,
    /// Cancelled when no worker is left, or the consumer is dropped.
    pub(crate) workers_ended: CancellationToken,
    /// Cancelled when the broker has got its last acks.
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

    /// Runs a task that ends by itself after `shutdown` or `workers_ended`. It can release its leases, or finish its transaction,
    /// even if the consumer is dropped.
    pub(crate) fn spawn_lease_holder(&mut self, task: Task) {
        self.lease_holders.push(tokio::spawn(task));
    }

    /// Runs a task that ends by itself after `broker_closed`. It is dropped with the consumer.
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

/// Wakes the runtime regularly until the returned sender is dropped. If a handler blocks the thread that drives the
/// timers, another thread takes over, but only when something wakes it.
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
