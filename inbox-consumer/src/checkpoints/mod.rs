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
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub(crate) use self::gate::{Gate, News};
use self::keeper::{Keeper, Post};
use self::servers::Site;
use self::shards::Shards;
use crate::broker::Broker;
use crate::checkpointing::Checkpointing;
use crate::parts::Parts;
use crate::standby::Role;

/// The tasks of the keepers, which end with this value.
#[derive(Default)]
pub(crate) struct Keepers {
    tasks: JoinSet<()>,
    closing: CancellationToken,
}

impl Keepers {
    /// Starts a keeper for each shard that can have one, and returns their gate.
    pub(crate) fn start(&mut self, parts: &Parts, role: &watch::Receiver<Result<Role>>) -> Gate {
        let is_on = parts.options.checkpointing != Checkpointing::Off;
        let log = is_on.then(|| parts.broker.log()).flatten();
        let site = |shard| Arc::new(Site::new(parts, shard, log.clone()));
        let sites: Vec<_> = (0..parts.shards.len()).map(site).collect();
        let shards = Arc::new(Shards::new(sites.clone(), &parts.options));
        let (news, received) = mpsc::unbounded_channel();
        let mut gate = Gate::new(received);
        for site in sites {
            if !site.has_keeper() {
                gate.add_open_shard();
                continue;
            }
            let (lanes, questions) = gate.add_shard(log.clone());
            let (started, closing) = (parts.shards[site.shard].started(), self.closing.clone());
            let (news, role) = (news.clone(), role.clone());
            let keeper = Keeper {
                site,
                shards: Arc::clone(&shards),
                post: Post { lanes, news, role },
                questions,
                sightings: parts.acks.observe(),
                patience: parts.options.shutdown_timeout / 10,
            };
            self.tasks.spawn(async move {
                if closing.run_until_cancelled(started).await.is_some() {
                    keeper.run(closing).await;
                }
            });
        }
        gate
    }

    /// Writes the last checkpoints. Call this after the broker is closed.
    pub(crate) async fn close(&mut self) {
        self.closing.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}
