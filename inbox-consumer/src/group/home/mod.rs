//! [`Home`]: finds the *home* shard, which stores a group's schedules and rate limits.
//!
//! We cannot simply use the first shard, because processes can list their shards in different orders, and deployments
//! add and remove shards. Instead the home is elected, and every shard stores the result in its *home row*.
//!
//! When the home moves, a scheduled run must not be enqueued in both the old home and the new one. Two rules ensure
//! that:
//!
//! 1. A process reads the time first, and then checks that *all* its shards agree on the home. Only then does it
//!    enqueue the runs that were due by that time.
//! 2. A process that moves the home first announces the move in all its shards, and then reads the time. The new home
//!    gets only the runs that are due after that time.
//!
//! A process that still uses the old home thus sees the announcement before it can enqueue one of the new home's runs.
//! For that, the two processes need only one shard in common.

mod election;

use futures_util::future::{join_all, try_join_all};
use inbox_core::for_consumers::state::{GroupState, HomeRow, INTERVAL_AFTER_REFUSAL, Rows, is_refusal};
use inbox_core::{Error, Result};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::election::Change;
pub(crate) use self::election::HomeShard;
use crate::engine::store::AnyInbox;

/// The maximum number of rounds in one search for the home shard. Each round reads every shard, and may then write.
///
/// Replacing the home takes all four: nominate a shard, tell the other shards, make the nominee the home, and read the
/// result.
const MAX_ELECTION_ROUNDS: usize = 4;

const FIRST_SHARD: HomeShard = HomeShard {
    shard_index: 0,
    since: None,
};

pub(crate) struct Home {
    /// Never empty.
    pub(crate) shards: Vec<AnyInbox>,
    known: Mutex<Option<HomeShard>>,
    /// When a shard last refused to let us read or write its home row, for example for lack of a privilege.
    ///
    /// `find` holds this lock throughout, so that a slow call cannot overwrite `known` with an outdated result.
    rejected_at: tokio::sync::Mutex<Option<Instant>>,
}

/// The result of [`Home::find`].
pub(crate) enum HomeLookup {
    Home(HomeShard),
    /// The shard with this index did not respond, and might know of a different home.
    Unreachable(usize),
    /// The election has no result yet, because another process is writing to it at the same time.
    Unsettled,
}

impl Home {
    pub(crate) fn new(shards: Vec<AnyInbox>) -> Self {
        Self {
            known: Mutex::new((shards.len() == 1).then_some(FIRST_SHARD)),
            shards,
            rejected_at: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the index of the last known home shard, even if not all shards have confirmed it.
    pub(crate) fn known(&self) -> Option<usize> {
        self.known.lock().map(|home| home.shard_index)
    }

    /// Finds the [home shard](self). Elects one if necessary.
    ///
    /// Once we know of a home, we do not query shards for which `is_available` returns `false`. If a shard refuses
    /// access to its home row, we fall back to the last known home, or else to the first shard.
    pub(crate) async fn find(&self, is_available: impl Fn(usize) -> bool + Send + Sync) -> Result<HomeLookup> {
        let mut rejected_at = self.rejected_at.lock().await;
        if rejected_at.is_none_or(|time| time.elapsed() >= INTERVAL_AFTER_REFUSAL) {
            match self.search(&is_available).await {
                Err(error) if is_refusal(&error) => {
                    if rejected_at.replace(Instant::now()).is_none() {
                        self.warn_rejected(&error);
                    }
                }
                found => return found,
            }
        }
        Ok(HomeLookup::Home(*self.known.lock().get_or_insert(FIRST_SHARD)))
    }

    async fn search(&self, is_available: &(impl Fn(usize) -> bool + Sync)) -> Result<HomeLookup> {
        for _ in 0..MAX_ELECTION_ROUNDS {
            let reads = self.read_rows(is_available).await?;
            let row = |read: &Option<Rows<HomeRow>>| read.as_ref().map_or(Ok(None), Rows::<HomeRow>::get);
            let rows: Vec<Option<HomeRow>> = reads.iter().map(row).collect::<Result<_>>()?;
            if let Some(home) = election::newest_home(&rows) {
                *self.known.lock() = Some(home);
            }
            if let Some(shard_index) = reads.iter().position(Option::is_none) {
                return Ok(HomeLookup::Unreachable(shard_index));
            }
            let reads: Vec<Rows<HomeRow>> = reads.into_iter().flatten().collect();
            let now = reads.iter().map(Rows::now).fold(reads[0].now(), Ord::max);
            let is_written = match election::next_change(&rows, self.known().unwrap_or(0), now) {
                Change::Settled(home) => return Ok(HomeLookup::Home(home)),
                Change::Write(rows) => self.write(&reads, &rows).await?,
                Change::TakeOver(shard_index, row) => self.take_over(&reads, shard_index, row).await?,
            };
            if !is_written {
                break;
            }
        }
        Ok(HomeLookup::Unsettled)
    }

    /// Reads each shard's view of which shard is the home. The entry is `None` for a shard that is unavailable.
    async fn read_rows(&self, is_available: &(impl Fn(usize) -> bool + Sync)) -> Result<Vec<Option<Rows<HomeRow>>>> {
        let reads_all = self.known().is_none();
        let reads = (0..self.shards.len()).map(|shard_index| async move {
            if !reads_all && !is_available(shard_index) {
                return Ok(None);
            }
            match GroupState::of(&self.shards[shard_index]).read::<HomeRow>().await {
                Err(error) if error.is_retryable() => Ok(None),
                read => read.map(Some),
            }
        });
        join_all(reads).await.into_iter().collect()
    }

    /// Writes the home rows by compare-and-swap. Returns `false` if any of them has changed since it was read.
    async fn write(&self, reads: &[Rows<HomeRow>], rows: &[(usize, HomeRow)]) -> Result<bool> {
        let mut swaps = Vec::new();
        for (shard_index, row) in rows {
            swaps.push(GroupState::of(&self.shards[*shard_index]).write(&reads[*shard_index], Some(row)));
        }
        Ok(!try_join_all(swaps).await?.contains(&false))
    }

    async fn take_over(&self, reads: &[Rows<HomeRow>], shard_index: usize, row: HomeRow) -> Result<bool> {
        let is_written = self.write(reads, &[(shard_index, row)]).await?;
        if is_written {
            tracing::warn!(
                code = "schedule_shard_changed",
                group = %self.shards[0].group(), shard = shard_index,
                help = "The previous shard is no longer configured, or was restored from an older backup. Check \
                        whether each recently due job ran. To make up for a skipped run, use `inbox timers run NAME \
                        --group GROUP`.",
                "cron schedules and rate limits moved to another database shard; scheduled runs that were already due \
                 may have been skipped"
            );
        }
        Ok(is_written)
    }

    fn warn_rejected(&self, error: &Error) {
        if self.shards.len() > 1 {
            tracing::warn!(
                code = "schedule_shard_not_stored",
                group = %self.shards[0].group(), error = format!("{error:#}"),
                help = "List the same shard first in all instances, and fix the cause in `error`. That shard also \
                        keeps the rate limits. Logged once.",
                "cannot store which shard runs the schedules; scheduled jobs could run twice if instances list their \
                 shards differently"
            );
        }
    }
}
