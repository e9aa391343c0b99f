//! [`Rounds`]: looks at the database and the broker, once for all partitions that need it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::{DatabaseName, GroupNotes};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::checkpoints::evidence::{Seal, newest_time, notes};
use crate::checkpoints::ledger::PAUSE;
use crate::checkpoints::round::Round;
use crate::checkpoints::servers::{Failure, Reader, Site};
use crate::checkpoints::shards::Shards;
use crate::engine::acks::sightings::{Sighting, Sightings};

/// How often the notes are tried beside other consumers. The first canary must be older than the first checkpoint.
const NOTE_ATTEMPTS: usize = 5;

/// The pause between two updates of the notes is this many times as long as one, within limits.
const PAUSE_PER_UPDATE: u32 = 4;

/// Only the rounds that begin after some moment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct After(u64);

impl After {
    pub(super) const START: Self = Self(0);
}

/// Whether a round also shows that the records are not older than the checkpoints.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Care {
    Plain,
    Sealed,
}

pub(super) type Looked<'s> = Result<Arc<Round<'s>>, Failure>;

pub(super) struct Rounds<'s> {
    site: &'s Site,
    shards: &'s Shards,
    seal: &'s Seal,
    sightings: Arc<Sightings>,
    begun: AtomicU64,
    has_worked: AtomicBool,
    turn: tokio::sync::Mutex<Upkeep>,
    last: Mutex<Last<'s>>,
}

struct Upkeep {
    notes_due: Instant,
    /// Since when each round has found a partition to read, and no pause.
    at_work_since: Option<Instant>,
    silences: u64,
    /// The name that the broker was told.
    name: Option<DatabaseName>,
    /// They are older than the round that is under way.
    sightings: Vec<Sighting>,
}

#[derive(Default)]
struct Last<'s> {
    round: Option<(After, Care, Looked<'s>)>,
    /// All are older than that round.
    sightings: BTreeMap<Arc<str>, Sightings>,
}

impl<'s> Rounds<'s> {
    pub(super) fn new(site: &'s Site, shards: &'s Shards, seal: &'s Seal, sightings: Arc<Sightings>) -> Self {
        let upkeep = Upkeep {
            notes_due: Instant::now(),
            at_work_since: None,
            silences: 0,
            name: None,
            sightings: Vec::new(),
        };
        Self {
            site,
            shards,
            seal,
            sightings,
            begun: AtomicU64::new(0),
            has_worked: AtomicBool::new(false),
            turn: tokio::sync::Mutex::new(upkeep),
            last: Mutex::default(),
        }
    }

    pub(super) fn now(&self) -> After {
        After(self.begun.load(Ordering::SeqCst))
    }

    /// Returns whether the store has accepted the notes.
    pub(super) fn has_worked(&self) -> bool {
        self.has_worked.load(Ordering::Relaxed)
    }

    /// Returns the last round if it will do.
    pub(super) fn last(&self, after: After, care: Care) -> Option<Looked<'s>> {
        let last = self.last.lock();
        let (begun, had_care, looked) = last.round.as_ref()?;
        (after <= *begun && (care <= *had_care || looked.is_err())).then(|| looked.clone())
    }

    /// Takes the sightings of a partition. Call this as soon as a round has returned, so that all are older than that.
    pub(super) fn sightings(&self, partition: &str) -> Vec<Sighting> {
        self.last.lock().sightings.remove(partition).unwrap_or_default().take()
    }

    /// Returns the last round if it will do, and otherwise a new one. Cancel safe.
    pub(super) async fn get(&self, after: After, care: Care) -> Looked<'s> {
        let upkeep = &mut *self.turn.lock().await;
        if let Some(looked) = self.last(after, care) {
            return looked;
        }
        let begun = After(self.begun.fetch_add(1, Ordering::SeqCst));
        upkeep.sightings.extend(self.sightings.take());
        let looked = self.look(upkeep, care).await.map(Arc::new);
        let is_at_work = looked.as_ref().is_ok_and(|round| round.partitions().next().is_some());
        let since = upkeep.at_work_since.unwrap_or_else(Instant::now);
        upkeep.at_work_since = (is_at_work && !self.site.pause.is_on()).then_some(since);

        let last = &mut *self.last.lock();
        last.round = Some((begun, care, looked.clone()));
        for run in upkeep.sightings.chunk_by(|a, b| a.partition == b.partition) {
            last.sightings
                .entry(Arc::clone(&run[0].partition))
                .or_default()
                .add(run);
        }
        upkeep.sightings.clear();
        looked
    }

    /// Notes that this process has not looked for a while, as a standby does not.
    pub(super) async fn rest(&self) {
        self.turn.lock().await.at_work_since = None;
    }

    async fn look(&self, upkeep: &mut Upkeep, care: Care) -> Result<Round<'s>, Failure> {
        let site = self.site;
        if Instant::now() >= upkeep.notes_due {
            self.update_notes(upkeep).await?;
        }
        self.has_worked.store(true, Ordering::Relaxed);
        let read = async || match care {
            Care::Plain => Ok(site.table().await?),
            Care::Sealed => self.seal.verified_table(site).await,
        };
        let mut table = read().await?;
        let mut progress = Vec::new();
        if let Some(log) = &site.log {
            // A restore has taken the canaries, without which the next one could not be repaired.
            if table.notes()?.canaries.is_empty() {
                self.update_notes(upkeep).await?;
                table = read().await?;
            }
            if upkeep.name.is_none() || upkeep.name != table.database_name()? {
                self.settle_name(log, upkeep).await?;
                table = read().await?;
            }
            let (asked_at, answer) = (Instant::now(), log.progress().await);
            upkeep.silences += u64::from(answer.is_err() || asked_at.elapsed() >= PAUSE);
            progress = answer?;
        }
        Ok(Round::new(
            site,
            self.seal,
            table,
            progress,
            upkeep.silences,
            self.shards.hearing(site),
        )?)
    }

    async fn update_notes(&self, upkeep: &mut Upkeep) -> Result<(), Failure> {
        let (site, began) = (self.site, Instant::now());
        // Purges must go on waiting in an outage. A client can report its partitions from memory, so a round shows none.
        if let (Some(log), Some(_)) = (&site.log, upkeep.at_work_since) {
            if !log.answers_for_all(site.table().await?.stalled_partitions()).await {
                upkeep.at_work_since = None;
            }
        }
        let at_work_for = upkeep.at_work_since.map_or(Duration::ZERO, |since| since.elapsed());
        for _ in 0..NOTE_ATTEMPTS {
            let mut table = site.table().await?;
            let is_first = !self.has_worked() || table.notes()?.canaries.is_empty();
            let is_written = notes::update(site, &mut table, at_work_for).await?;
            // Later, it is enough that the other consumer has written them.
            if is_written || (!is_first && site.log.is_some()) {
                break;
            }
        }
        if site.log.is_some() {
            // This keeps the seal of an idle group from being purged.
            let table = site.table().await?;
            let named = newest_time(&table.checkpoints()?);
            self.seal.after(self.seal.ticket(), site, table.now(), named).await?;
        }
        // Checkpoints wait for this, so it must not take all the time of a slow database.
        // But with too few canaries, a gap could only be reported.
        let usual = notes::interval(site.retention);
        let pause = (PAUSE_PER_UPDATE * began.elapsed()).clamp(usual, 2 * usual);
        upkeep.notes_due = Instant::now() + pause.min(GroupNotes::INTERVAL);
        Ok(())
    }

    /// Tells the broker the database's name, once that is stored. A failover may have lost it.
    async fn settle_name(&self, log: &Reader, upkeep: &mut Upkeep) -> Result<(), Failure> {
        for _ in 0..NOTE_ATTEMPTS {
            let table = self.site.table().await?;
            let stored = table.database_name()?;
            let own = stored.clone().or(upkeep.name.clone());
            let name = match self
                .shards
                .name(own.unwrap_or_else(|| DatabaseName::random(table.now())))
                .await
            {
                Err(Failure::Shard(_)) if stored.is_none() => return Ok(()),
                Err(Failure::Shard(_)) => stored.clone(),
                name => name?,
            };
            let (Some(name), mut table) = (name, self.site.table().await?) else {
                continue;
            };
            let now_stored = table.database_name()?;
            let is_unchanged = now_stored == stored || now_stored.as_ref() == Some(&name);
            if is_unchanged && table.write_database_name(&name).await? {
                log.log.work_for(Some(&name.word));
                upkeep.name = Some(name);
                break;
            }
        }
        Ok(())
    }
}
