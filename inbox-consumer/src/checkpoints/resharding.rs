//! [`Resharding`]: carries checkpoints over to another [`Sharding`].
//!
//! A checkpoint covers the messages of other shards on trust, and does not say which were its own. So before a message can get
//! another shard, all checkpoints of its partition go back to their [agreement](super::agreement), and
//! new shards begin with that.
//!
//! Only then do they get the new sharding. One that turns up with an earlier sharding, after a crash or a restore, goes the
//! same way by itself.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use inbox_core::operators::Sharding;
use inbox_core::{Checkpoint, Error, ErrorKind};
use parking_lot::Mutex;

use super::all_shards::{AllShards, latest, of_partition};
use super::identity::{Found, identify};
use super::servers::{Failure, Reader};
use super::setup::Setup;

/// How often the checkpoints are read beside keepers that change them.
const ATTEMPTS: usize = 20;

/// The keepers of a consumer share this.
pub(super) struct Resharding {
    setups: Vec<Arc<Setup>>,
    /// By partition. It stays, so that processes with different shardings do not undo each other's work.
    agreed: Mutex<HashMap<Arc<str>, Sharding>>,
    /// The partitions and shards whose stored sharding was compared with the agreed one.
    compared: Mutex<HashSet<(Arc<str>, usize)>>,
    /// One keeper at a time reads all shards. It leaves the last poll of each partition to the others.
    turn: tokio::sync::Mutex<HashMap<Arc<str>, Poll>>,
    polls_begun: AtomicU64,
}

struct Poll {
    number: u64,
    votes: Vec<Checkpoint>,
}

impl Resharding {
    pub(super) fn new(setups: Vec<Arc<Setup>>) -> Self {
        Self {
            setups,
            agreed: Mutex::default(),
            compared: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            polls_begun: AtomicU64::new(0),
        }
    }

    /// Returns a partition's sharding, if a shard with these checkpoints is ready for it.
    pub(super) fn ready(&self, setup: &Setup, stored: &[Checkpoint], partition: &Arc<str>) -> Option<Sharding> {
        let last = latest(stored, partition);
        let own = setup.shards.sharding_after(last.unwrap_or_default());
        // The shard that has found no change may be a restored one.
        let is_agreed = self.agreed.lock().contains_key(partition);
        let is_first_look = is_agreed && self.compared.lock().insert((Arc::clone(partition), setup.shard));
        // Without a checkpoint, this may be a new shard.
        if last.map_or(own.shards == 1, |last| last == own || is_first_look) {
            self.demand(partition, own);
        }
        let sharding = *self.agreed.lock().get(partition)?;
        of_partition(stored, partition)
            .all(|one| one.sharding.epoch >= sharding.epoch)
            .then_some(sharding)
    }

    /// Makes shards with an earlier sharding wait until they are [prepared](Self::prepare).
    fn demand(&self, partition: &Arc<str>, sharding: Sharding) {
        let mut agreed = self.agreed.lock();
        let agreed = agreed.entry(Arc::clone(partition)).or_insert(sharding);
        agreed.epoch = agreed.epoch.max(sharding.epoch);
    }

    /// Acts as if the version had been raised after the sharding `last`.
    pub(super) fn assume_move(&self, setup: &Setup, partition: &Arc<str>, last: Sharding) {
        let mut next = setup.shards.sharding_after(last);
        next.epoch = last.epoch.saturating_add(1);
        self.demand(partition, next);
    }

    /// Returns the checkpoints of all shards for these partitions, as far as they belong to their records and to the log.
    /// Returns `None` if a keeper has yet to create its own, or to carry it over. Cancel safe.
    pub(super) async fn votes(
        &self,
        log: &Reader,
        partitions: &BTreeSet<&Arc<str>>,
    ) -> Result<Option<Vec<Checkpoint>>, Failure> {
        // Any poll will do that begins after the deliveries have arrived.
        let first_valid = self.polls_begun.load(Ordering::SeqCst);
        let mut polls = self.turn.lock().await;
        let mut due = partitions.clone();
        due.retain(|partition| polls.get(*partition).is_none_or(|poll| poll.number < first_valid));
        if !due.is_empty() {
            let number = self.polls_begun.fetch_add(1, Ordering::SeqCst);
            let shards = AllShards::read(&self.setups).await?;
            for partition in due {
                let Some(votes) = self.poll(&shards, log, partition).await? else {
                    return Ok(None);
                };
                polls.insert(Arc::clone(partition), Poll { number, votes });
            }
        }
        Ok(Some(
            partitions.iter().flat_map(|one| polls[*one].votes.clone()).collect(),
        ))
    }

    async fn poll(
        &self,
        shards: &AllShards<'_>,
        log: &Reader,
        partition: &Arc<str>,
    ) -> Result<Option<Vec<Checkpoint>>, Failure> {
        let mut votes = Vec::new();
        for (setup, table) in &shards.tables {
            let is_ready = self.ready(setup, &shards.stored, partition).is_some();
            let Some(mut vote) = table.checkpoint(&log.subscription, partition)?.filter(|_| is_ready) else {
                return Ok(None);
            };
            if identify(log, &mut vote).await? == Found::Same {
                votes.push(vote);
            }
        }
        Ok(Some(votes))
    }

    /// Makes all shards [ready](Self::ready) for these partitions. One that fails does not hold the others up. Cancel safe.
    pub(super) async fn prepare(&self, setup: &Setup, log: &Reader, partitions: &[Arc<str>]) -> Result<(), Failure> {
        let _turn = self.turn.lock().await;
        for _ in 0..ATTEMPTS {
            let stored = setup.table().await?.checkpoints()?;
            let is_ready = |partition: &Arc<str>| self.ready(setup, &stored, partition).is_some();
            if partitions.iter().all(is_ready) {
                return Ok(());
            }
            let (mut shards, mut result) = (AllShards::read(&self.setups).await?, Ok(()));
            for partition in partitions {
                let demanded = self.agreed.lock().get(partition).map_or(0, |one| one.epoch);
                match shards.agree(setup, log, partition, demanded).await {
                    Ok(Some(sharding)) => self.demand(partition, sharding),
                    Ok(None) => {}
                    Err(failure @ Failure::Log(_)) => result = Err(failure),
                    Err(failure) => return Err(failure),
                }
            }
            result?;
        }
        let text = "the checkpoints cannot be carried over to other shards, because they keep changing; connect each shard to one \
                    primary";
        Err(Error::new(ErrorKind::Conflict, text).into())
    }
}
