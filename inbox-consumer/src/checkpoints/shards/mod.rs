//! [`Shards`]: all that a keeper has to ask of other databases. With one database, each answer is a constant.
//!
//! A checkpoint covers the messages of other shards on trust. So a survey takes what its shard has lost out of the checkpoints
//! of [`other_shards`], and after a [`resharding`], checkpoints cover only what all shards had covered. If the shards are
//! [`unversioned`], they check each other instead.

mod agreement;
mod all_shards;
mod other_shards;
mod placed;
mod resharding;
mod several;
mod unversioned;
mod witnesses;

use std::sync::Arc;

use inbox_core::for_consumers::DatabaseName;
use inbox_core::operators::Sharding;
use inbox_core::{Checkpoint, Result};
use tokio::sync::Mutex;

use self::all_shards::AllShards;
pub(super) use self::other_shards::OtherShards;
pub(super) use self::placed::{Placed, Sorted};
use self::resharding::Resharding;
use self::several::Several;
pub(super) use self::unversioned::{Confirmation, disagreement};
use self::witnesses::{GapExcerpt, Witnesses};
use crate::broker::Fetched;
use crate::checkpoints::ledger::Look;
use crate::checkpoints::servers::{Failure, Reader, Site};
use crate::engine::options::Options;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Alone,
    Versioned,
    /// Messages can move without a change of the sharding.
    Unversioned,
}

/// The keepers of a consumer share this. Each passes its own site.
pub(super) struct Shards {
    kind: Kind,
    several: Arc<Several>,
    resharding: Resharding,
}

impl Shards {
    pub(super) fn new(sites: Vec<Arc<Site>>, options: &Options) -> Self {
        let kind = match (sites.len(), options.shard_version) {
            (1, _) => Kind::Alone,
            (_, Some(_)) => Kind::Versioned,
            (_, None) => Kind::Unversioned,
        };
        let several = Arc::new(Several::new(sites, options));
        Self {
            kind,
            resharding: Resharding::new(Arc::clone(&several)),
            several,
        }
    }

    /// Returns a partition's sharding, unless its `stored` checkpoints have to be [carried over](Self::prepare) first.
    pub(super) fn ready(
        &self,
        site: &Site,
        stored: &[Checkpoint],
        partition: &Arc<str>,
        earlier: Option<Sharding>,
    ) -> Option<Sharding> {
        if self.kind == Kind::Alone {
            let last = stored.first().map(|first| first.sharding);
            let own = earlier.unwrap_or_else(|| self.several.sharding_after(last.unwrap_or_default()));
            // Processes with different shardings must not undo each other's work.
            let is_current =
                |one: &Checkpoint| one.sharding == own || (earlier.is_some() && own.epoch < one.sharding.epoch);
            if stored.iter().all(is_current) {
                return Some(own);
            }
        }
        self.resharding.ready(site, stored, partition)
    }

    /// Makes a partition [ready](Self::ready), and tries the same for the `others`. Cancel safe.
    pub(super) async fn prepare(
        &self,
        site: &Site,
        log: &Reader,
        partition: &Arc<str>,
        others: &[Arc<str>],
    ) -> Result<(), Failure> {
        self.resharding.prepare(site, log, partition, others).await
    }

    /// Reports it if a shard without a checkpoint for this partition has missed a move. Cancel safe.
    pub(super) async fn check_absence(&self, site: &Site, partition: &str) -> Result<(), Failure> {
        self.resharding.check_absence(site, partition).await
    }

    /// Returns whether a message that the consumer has acknowledged can only have been processed in this database.
    pub(super) fn have_always_been_one(&self, sharding: Sharding) -> bool {
        self.kind == Kind::Alone && sharding.epoch == 0
    }

    /// Returns whether another shard may know of deliveries that this one's checkpoint has not seen.
    pub(super) fn must_be_heard(&self) -> bool {
        self.kind == Kind::Unversioned
    }

    /// Returns the name that all shards share, if it can be settled now. A database that is alone keeps its `own`.
    pub(super) async fn name(&self, own: DatabaseName) -> Result<Option<DatabaseName>, Failure> {
        match self.kind {
            Kind::Alone => Ok(Some(own)),
            Kind::Versioned | Kind::Unversioned => self.several.name(own).await,
        }
    }

    pub(super) fn place(&self, site: &Site, messages: Vec<Fetched<u64>>) -> Vec<Placed> {
        let place = |fetched: Fetched<u64>| Placed {
            shard: match self.kind {
                Kind::Alone => 0,
                Kind::Versioned | Kind::Unversioned => self.several.shard_of(&fetched.message),
            },
            delivery: site.delivery(&fetched.message),
            fetched,
        };
        messages.into_iter().map(place).collect()
    }

    /// Looks each message up in its own shard. No worker may have these.
    pub(super) async fn sort_by_records(&self, messages: Vec<Placed>) -> Result<Sorted> {
        self.several.sort_by_records(messages).await
    }

    pub(super) fn lack_a_version(&self) -> bool {
        self.kind == Kind::Unversioned
    }

    /// Returns what a survey knows of the other shards, or `None` if there are none.
    pub(super) fn others(&self) -> Option<OtherShards> {
        (self.kind != Kind::Alone).then(|| OtherShards::new(Arc::clone(&self.several), self.kind == Kind::Versioned))
    }

    /// Returns what the other shards have to say in one round.
    pub(super) fn hearing<'s>(&'s self, site: &'s Site) -> Hearing<'s> {
        Hearing(
            self.must_be_heard()
                .then(|| Mutex::new(Witnesses::new(&self.several, site))),
        )
    }

    /// Asks whether replayed deliveries of a partition may be skipped. Returns `None` if they have to wait for another keeper.
    /// Cancel safe.
    pub(super) async fn confirm(&self, log: &Reader, partition: &Arc<str>) -> Result<Option<Confirmation>, Failure> {
        if !self.must_be_heard() {
            return Ok(Some(Confirmation::NotNeeded));
        }
        let (votes, shards) = (self.resharding.votes(log, partition).await?, self.several.count());
        Ok(votes.map(|votes| Confirmation::Votes { votes, shards }))
    }

    /// Returns `false` if the shards have to confirm a skip, and one of them has no checkpoint of the partition that `proves` it.
    /// Those of former logs count too. Cancel safe.
    pub(super) async fn confirm_by_any_checkpoint(
        &self,
        partition: &str,
        proves: impl Fn(&Checkpoint) -> bool,
    ) -> Result<bool, Failure> {
        if !self.must_be_heard() {
            return Ok(true);
        }
        let mut votes = 0;
        for (_, table) in &AllShards::read(&self.several).await?.tables {
            let rows = table.checkpoints()?;
            votes += usize::from(rows.iter().any(|row| row.partition == partition && proves(row)));
        }
        Ok(votes == self.several.count())
    }

    /// Acts as if the version had been raised after the sharding `last`.
    pub(super) fn assume_move(&self, partition: &Arc<str>, last: Sharding) {
        self.resharding.assume_move(partition, last);
    }
}

/// Only [unversioned] shards have anything to say.
pub(super) struct Hearing<'s>(Option<Mutex<Witnesses<'s>>>);

impl Hearing<'_> {
    /// Returns the position below which another shard may have processed a message of this one.
    pub(super) async fn passed_until(&self, look: &Look<'_>, own: &Checkpoint) -> Result<u64, Failure> {
        match &self.0 {
            Some(witnesses) => witnesses.lock().await.passed_until(look, own).await,
            None => Ok(0),
        }
    }

    /// Returns whether no message of a gap's excerpt can have changed its shard. It has these `foreign` messages, and this
    /// shard has no records for the `lost` ones.
    pub(super) async fn explains_gap(
        &self,
        log: &Reader,
        look: &Look<'_>,
        own: &Checkpoint,
        foreign: Vec<Placed>,
        lost: &[Fetched<u64>],
    ) -> Result<bool, Failure> {
        let Some(witnesses) = &self.0 else { return Ok(true) };
        let lost = lost.iter().map(|one| one.message.id.into()).collect();
        let excerpt = GapExcerpt { foreign, lost };
        witnesses.lock().await.explain_gap(log, look, own, excerpt).await
    }
}
