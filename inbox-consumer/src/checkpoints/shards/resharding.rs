//! [`Resharding`]: carries checkpoints over to another [`Sharding`].
//!
//! A checkpoint covers the messages of other shards on trust, and does not say which were its own. So before a message can get
//! another shard, all checkpoints of its partition go back to their [agreement](super::agreement), and
//! new shards begin with that.
//!
//! Only then do they get the new sharding. One that turns up with an earlier sharding, after a crash or a restore, goes the
//! same way by itself.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use inbox_core::operators::Sharding;
use inbox_core::{Checkpoint, Error, ErrorKind};
use parking_lot::Mutex;

use super::all_shards::{AllShards, latest, of_partition, report_missed_move, vote};
use super::several::Several;
use crate::checkpoints::servers::{Failure, Reader, Site};

/// How often the checkpoints are read beside keepers that change them.
const ATTEMPTS: usize = 20;

/// The keepers of a consumer share this.
pub(super) struct Resharding {
    shards: Arc<Several>,
    /// By partition. It stays, so that processes with different shardings do not undo each other's work.
    agreed: Mutex<HashMap<Arc<str>, Sharding>>,
    /// The partitions and shards whose stored sharding was compared with the agreed one.
    compared: Mutex<HashSet<(Arc<str>, usize)>>,
    /// The partitions in which a checkpoint shows that messages have moved.
    moved: Mutex<HashSet<Arc<str>>>,
    /// One keeper at a time reads all shards. It leaves the last poll of each partition to the others.
    turn: tokio::sync::Mutex<HashMap<Arc<str>, Poll>>,
    polls_begun: AtomicU64,
    /// How often partitions were prepared.
    preparations: AtomicU64,
}

struct Poll {
    number: u64,
    votes: Vec<Checkpoint>,
}

impl Resharding {
    pub(super) fn new(shards: Arc<Several>) -> Self {
        Self {
            shards,
            agreed: Mutex::default(),
            compared: Mutex::default(),
            moved: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            polls_begun: AtomicU64::new(0),
            preparations: AtomicU64::new(0),
        }
    }

    /// Returns a partition's sharding, if a shard with these checkpoints is ready for it.
    pub(super) fn ready(&self, site: &Site, stored: &[Checkpoint], partition: &Arc<str>) -> Option<Sharding> {
        self.note_move(stored, partition);
        let last = latest(stored, partition);
        let own = self.shards.sharding_after(last.unwrap_or_default());
        // The shard that has found no change may be a restored one.
        let is_agreed = self.agreed.lock().contains_key(partition);
        let is_first_look = is_agreed && self.compared.lock().insert((Arc::clone(partition), site.shard));
        // Without a checkpoint, this may be a new shard.
        if last.map_or(own.shards == 1, |last| last == own || is_first_look) {
            self.demand(partition, own);
        }
        let sharding = *self.agreed.lock().get(partition)?;
        of_partition(stored, partition)
            .all(|one| one.sharding.epoch >= sharding.epoch)
            .then_some(sharding)
    }

    fn note_move(&self, stored: &[Checkpoint], partition: &Arc<str>) {
        // A partition's first start with several shards is an epoch too, but no move.
        let shows_move = |one: &Checkpoint| one.sharding.epoch > 1 || one.shards_since.iter().any(|since| *since > 0);
        if of_partition(stored, partition).any(shows_move) {
            self.moved.lock().insert(Arc::clone(partition));
        }
    }

    /// Reports a [ready](Self::ready) shard that has no checkpoint, although a move has left each shard with one. Cancel safe.
    pub(super) async fn check_absence(&self, site: &Site, partition: &str) -> Result<(), Failure> {
        let has_moved = self.moved.lock().contains(partition);
        // Another keeper may have given a new shard its checkpoint since the caller has looked.
        if has_moved && latest(&site.table().await?.checkpoints()?, partition).is_none() {
            report_missed_move(site, partition);
        }
        Ok(())
    }

    /// Makes shards with an earlier sharding wait until they are [prepared](Self::prepare).
    fn demand(&self, partition: &Arc<str>, sharding: Sharding) {
        let mut agreed = self.agreed.lock();
        let agreed = agreed.entry(Arc::clone(partition)).or_insert(sharding);
        agreed.epoch = agreed.epoch.max(sharding.epoch);
    }

    /// Acts as if the version had been raised after the sharding `last`.
    pub(super) fn assume_move(&self, partition: &Arc<str>, last: Sharding) {
        let mut next = self.shards.sharding_after(last);
        next.epoch = last.epoch.saturating_add(1);
        self.demand(partition, next);
    }

    /// Returns the checkpoints of all shards for a partition, as far as they belong to their records and to the log. Returns
    /// `None` if a keeper has yet to create its own, or to carry it over. Cancel safe.
    pub(super) async fn votes(&self, log: &Reader, partition: &Arc<str>) -> Result<Option<Vec<Checkpoint>>, Failure> {
        // Any poll will do that begins after the deliveries have arrived.
        let first_valid = self.polls_begun.load(Ordering::SeqCst);
        let mut polls = self.turn.lock().await;
        if let Some(poll) = polls.get(partition).filter(|poll| first_valid <= poll.number) {
            return Ok(Some(poll.votes.clone()));
        }
        let number = self.polls_begun.fetch_add(1, Ordering::SeqCst);
        let (shards, mut votes) = (AllShards::read(&self.shards).await?, Vec::new());
        for (site, table) in &shards.tables {
            let is_ready = self.ready(site, &shards.stored, partition).is_some();
            let Some(stored) = table.checkpoint(&log.subscription, partition)?.filter(|_| is_ready) else {
                return Ok(None);
            };
            votes.extend(vote(log, &stored).await?);
        }
        let poll = Poll {
            number,
            votes: votes.clone(),
        };
        polls.insert(Arc::clone(partition), poll);
        Ok(Some(votes))
    }

    /// Makes all shards [ready](Self::ready) for a partition, unless another call may have done that meanwhile. It does the
    /// same for the `others` where that works, because each attempt reads all shards. Cancel safe.
    pub(super) async fn prepare(
        &self,
        site: &Site,
        log: &Reader,
        partition: &Arc<str>,
        others: &[Arc<str>],
    ) -> Result<(), Failure> {
        let earlier = self.preparations.load(Ordering::SeqCst);
        let _turn = self.turn.lock().await;
        if earlier < self.preparations.load(Ordering::SeqCst) {
            return Ok(());
        }
        for _ in 0..ATTEMPTS {
            let stored = site.table().await?.checkpoints()?;
            let is_ready = |partition: &Arc<str>| self.ready(site, &stored, partition).is_some();
            if is_ready(partition) {
                self.preparations.fetch_add(1, Ordering::SeqCst);
                return Ok(());
            }
            let mut shards = AllShards::read(&self.shards).await?;
            let others = others.iter().filter(|other| *other != partition && !is_ready(other));
            for one in [partition].into_iter().chain(others).collect::<Vec<_>>() {
                self.note_move(&shards.stored, one);
                let demanded = self.agreed.lock().get(one).map_or(0, |agreed| agreed.epoch);
                match shards.agree(site, log, one, demanded).await {
                    Ok(sharding) => sharding.into_iter().for_each(|sharding| self.demand(one, sharding)),
                    Err(Failure::Log(_)) if one != partition => break,
                    Err(failure) => return Err(failure),
                }
            }
        }
        let text = "the checkpoints cannot be carried over to other shards, because they keep changing; connect each shard to one \
                    primary";
        Err(Error::new(ErrorKind::Conflict, text).into())
    }
}
