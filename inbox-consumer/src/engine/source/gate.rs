//! [`Gate`]: the engine's interface to checkpoints. Every delivery goes through the gate before the scheduler, so that
//! redeliveries of finished messages can be skipped.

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
    /// Returns whether this shard's checkpoints are ready for the consumer to fetch.
    fn is_ready(&self, shard: usize) -> bool;

    /// Returns whether the gate needs to know if each delivery was acked or nacked.
    fn tracks_outcomes(&self) -> bool;

    /// Returns the load of the deliveries that the gate is holding back. It counts toward the prefetch limit.
    fn load(&self) -> Load;

    /// Returns how many messages the next fetch may request regardless of the prefetch limit, because they are replays
    /// that will be skipped.
    fn replay_capacity(&self) -> usize;

    /// Accepts the deliveries of a fetch and returns those that can be scheduled now. The gate holds the rest until
    /// [`GateEvent::Released`].
    fn admit(&mut self, deliveries: Vec<(Option<LogPosition>, Job)>) -> Vec<Job>;

    /// Returns `None` if there will be no more events. An error stops the consumer.
    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<GateEvent>>>;
}

pub(crate) enum GateEvent {
    /// A shard has become [ready](Gate::is_ready).
    Ready,
    /// The gate has released deliveries that it held. Those in `passed` must run, and those in `skipped` are already
    /// finished.
    Released { passed: Vec<Job>, skipped: Vec<Job> },
    /// Messages that were reread from the broker because the database lost their commits. Each sender is signaled when
    /// its message is acked, and dropped otherwise.
    Lost(Vec<(Fetched<u64>, oneshot::Sender<()>)>),
}
