//! Checkpoints: the database knows how far the group has got in the broker's log.
//!
//! | module | question |
//! | --- | --- |
//! | [`ledger`] | What is finished? It alone changes a checkpoint, and does no I/O. |
//! | [`evidence`] | Are the log, the database and the records still the same? |
//! | [`shards`] | What do the consumer's other databases say? |
//! | [`scan`] | Which messages of a range have records? |
//! | [`gate`] | May this delivery pass? |
//! | [`keeper`] | It asks all of these, in one task per database, and writes the checkpoints. |
//!
//! Each uses only those above it. In doubt, nothing is skipped and nothing is read again, and the log says so.

mod evidence;
mod gate;
mod keeper;
mod ledger;
mod round;
mod scan;
mod servers;
mod shards;

use std::sync::Arc;

use inbox_core::Result;
use tokio::sync::{mpsc, watch};

use self::gate::ReplayGate;
use self::keeper::{Keeper, Post};
use self::servers::Site;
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
    let site = |shard| Arc::new(Site::new(parts, shard, log.clone()));
    let sites: Vec<_> = (0..parts.shards.len()).map(site).collect();
    let shards = Arc::new(Shards::new(sites.clone(), &parts.options));
    let (news, received) = mpsc::unbounded_channel();
    let mut gate = ReplayGate::new(received);
    for site in sites {
        if !site.has_keeper() {
            gate.add_open_shard();
            continue;
        }
        let (lanes, questions) = gate.add_shard(log.clone());
        let started = parts.shards[site.shard].started();
        let closing = background.broker_closed.clone();
        let (news, role) = (news.clone(), role.clone());
        let keeper = Keeper {
            site,
            shards: Arc::clone(&shards),
            post: Post { lanes, news, role },
            questions,
            sightings: parts.acks.observe(),
            patience: parts.options.shutdown_timeout / 10,
        };
        background.spawn_last(Box::pin(async move {
            if closing.run_until_cancelled(started).await.is_some() {
                keeper.run(closing).await;
            }
        }));
    }
    Box::new(gate)
}
