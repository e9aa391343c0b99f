//! Checkpoints: the database knows how far the group has got in the broker's log.
//!
//! | module | question |
//! | --- | --- |
//! | [`ledger`] | What is finished? It alone changes a checkpoint, and does no I/O. |
//! | [`evidence`] | Are the log, the database and the records still the same? |
//! | [`shards`] | What do the consumer's other databases say? |
//! | [`scan`] | Which messages of a range have records? |
//! | [`gate`] | May this delivery pass? |
//! | [`checkpointer`] | It asks all of these, in one task per database, and writes the checkpoints. |
//!
//! Each uses only those above it. In doubt, nothing is skipped and nothing is read again, and the log says so.

mod checkpointer;
mod evidence;
mod gate;
mod ledger;
mod poll;
mod scan;
mod servers;
mod shards;

use std::sync::Arc;

use inbox_core::Result;
use tokio::sync::{mpsc, watch};

use self::checkpointer::{Checkpointer, GateHandle};
use self::gate::ReplayGate;
use self::servers::ShardContext;
use self::shards::Shards;
use crate::engine::extension::Background;
use crate::engine::options::Checkpointing;
use crate::engine::parts::Parts;
use crate::engine::source::gate::Gate;
use crate::engine::source::standby::Role;

/// Starts a keeper for each shard that can have one, and returns their gate. They write their last checkpoints after the broker is
/// closed.
pub(crate) fn start(parts: &Parts, role: &watch::Receiver<Result<Role>>, background: &mut Background) -> Box<dyn Gate> {
    let is_on = parts.options.checkpointing != Checkpointing::Off;
    let log = is_on.then(|| parts.broker.log()).flatten();
    let new_context = |index| Arc::new(ShardContext::new(parts, index, log.clone()));
    let contexts: Vec<_> = (0..parts.shards.len()).map(new_context).collect();
    let shards = Arc::new(Shards::new(contexts.clone(), &parts.options));
    let (events, event_rx) = mpsc::unbounded_channel();
    let mut gate = ReplayGate::new(event_rx);
    for shard in contexts {
        if !shard.has_checkpointer() {
            gate.add_ungated_shard();
            continue;
        }
        let (partitions, checks) = gate.add_shard(log.clone());
        let started = parts.shards[shard.index].started();
        let shutdown = background.broker_closed.clone();
        let (events, role) = (events.clone(), role.clone());
        let checkpointer = Checkpointer {
            shard,
            shards: Arc::clone(&shards),
            gate: GateHandle {
                partitions,
                events,
                role,
            },
            checks,
            outcomes: parts.acks.observe(),
            close_timeout: parts.options.shutdown_timeout / 10,
        };
        background.spawn_finalizer(Box::pin(async move {
            if shutdown.run_until_cancelled(started).await.is_some() {
                checkpointer.run(shutdown).await;
            }
        }));
    }
    Box::new(gate)
}
