//! [`Gate`]: what the engine needs of checkpoints. Each delivery passes it on its way to the scheduler.

use std::task::{Context, Poll};

use inbox_core::Result;
use tokio::sync::{oneshot, watch};

use crate::broker::{Fetched, LogPosition};
use crate::engine::extension::Background;
use crate::engine::job::Job;
use crate::engine::parts::Parts;
use crate::engine::scheduler::Load;
use crate::engine::source::standby::Role;

/// Creates the gate and spawns its tasks, once the first shard has started.
pub(crate) type StartGate = fn(&Parts, &watch::Receiver<Result<Role>>, &mut Background) -> Box<dyn Gate>;

pub(crate) trait Gate: Send {
    /// Returns whether the consumer may fetch, as far as one shard is concerned.
    fn is_ready(&self, shard: usize) -> bool;

    /// Returns whether it has to learn of the reply to each delivery.
    fn tracks_outcomes(&self) -> bool;

    /// Returns what the deliveries that it holds take of the prefetch.
    fn load(&self) -> Load;

    /// Returns how many messages the next fetch may get whatever the prefetch, because they will be skipped.
    fn replay_capacity(&self) -> usize;

    /// Takes the deliveries of a fetch, and returns those that need not wait.
    fn admit(&mut self, deliveries: Vec<(Option<LogPosition>, Job)>) -> Vec<Job>;

    /// Returns `None` if there will be no more events. An error stops the consumer.
    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<GateEvent>>>;
}

pub(crate) enum GateEvent {
    /// A shard has become [ready](Gate::is_ready).
    Ready,
    /// These deliveries have waited. The skipped ones are a replay of finished messages.
    Released { passed: Vec<Job>, skipped: Vec<Job> },
    /// The database has lost these messages. Each sender learns of its message's ack, or is dropped.
    Lost(Vec<(Fetched<u64>, oneshot::Sender<()>)>),
}
