//! [`Partition`]: the part of a keeper's round that concerns one partition.

use std::time::Duration;

use inbox_core::Checkpoint;
use inbox_core::for_consumers::CheckpointTable;
use inbox_core::operators::{Anchor, Sharding};
use tokio::time::Instant;

use super::gap::{Findings, Gap, Step};
use super::identity::{Found, identify};
use super::look::Look;
use super::replay::Past;
use super::seal::Seal;
use super::servers::{Failure, Reader};
use super::setup::Setup;
use super::survey::Survey;
use super::track::{Change, Start, Track};
use super::witnesses::Witnesses;
use super::{Question, hidden_gap, notes};
use crate::broker::LogProgress;

/// How often the checkpoint of an idle partition is written, so that purges do not wait for it.
const HEARTBEAT: Duration = Duration::from_secs(10);

/// How often the log is identified without a reason.
const IDENTIFICATION: Duration = Duration::from_secs(10 * 60);

pub(super) enum Outcome {
    /// Deliveries may pass, if this checkpoint [spares](hidden_gap::is_spared) their records and does not cover them.
    Settled(Box<Checkpoint>),
    /// The same, but somebody else has changed the stored checkpoint first.
    Contended(Box<Checkpoint>),
    /// There is more to do at once.
    Behind,
    /// This consumer has lost the partition.
    Over,
}

/// What a round knows of the databases.
pub(super) struct Databases<'k, 's> {
    pub(super) table: CheckpointTable<'s>,
    pub(super) seal: &'k mut Seal,
    pub(super) witnesses: Witnesses<'s>,
}

#[derive(Default)]
pub(super) struct Partition {
    /// For a first checkpoint.
    pub(super) sharding: Sharding,
    track: Option<Track>,
    /// No delivery at or above this position has passed the gate.
    passed_until: u64,
    /// The highest that has passed since the track began.
    passed: Option<Anchor>,
    findings: Findings,
    pub(super) survey: Option<Survey>,
    /// Whether this consumer has seen a checkpoint. If that disappears, somebody has just reset or restored it.
    has_had_checkpoint: bool,
    identified_at: Option<Instant>,
}

impl Partition {
    pub(super) fn note_passed(&mut self, highest: Anchor) {
        self.passed_until = self.passed_until.max(highest.position + 1);
        self.passed = Anchor::highest(self.passed, Some(highest));
    }

    pub(super) const fn has_track(&self) -> bool {
        self.track.is_some()
    }

    /// Notes that this consumer does not watch the database for a while.
    pub(super) fn look_away(&mut self) {
        (self.track, self.survey) = (None, None);
    }

    /// Tells the survey what is left to do after a round.
    pub(super) fn plan_survey(&mut self, checkpoint: &Checkpoint, floor: u64) {
        self.survey = Survey::plan(self.survey.take(), checkpoint, floor);
    }

    /// Moves the checkpoint on. `asked` are the deliveries that wait at the gate.
    pub(super) async fn update(
        &mut self,
        setup: &Setup,
        log: &Reader,
        Databases { table, seal, witnesses }: &mut Databases<'_, '_>,
        progress: &LogProgress,
        asked: &[&Question],
    ) -> Result<Outcome, Failure> {
        let timeline = table.timeline().to_owned();
        let look = Look {
            now: table.now(),
            timeline: &timeline,
            passed_until: self.passed_until,
            passed: self.passed,
            asked_until: asked.iter().map(|one| one.position.position + 1).max().unwrap_or(0),
            progress,
        };
        let stored = table.checkpoint(&log.subscription, &progress.partition)?;
        let mut checkpoint = match &stored {
            Some(stored) => stored.clone(),
            None => self.first_checkpoint(log, table, &look)?,
        };
        if self
            .track
            .as_ref()
            .is_some_and(|track| !track.continues(&look, &checkpoint))
        {
            self.look_away();
        }
        // The next owner of the partition may have opened the checkpoint already, and must find it open.
        if progress.is_over && (self.track.is_none() || checkpoint.tenure != progress.tenure) {
            self.look_away();
            return Ok(Outcome::Over);
        }
        self.track.iter_mut().for_each(|track| track.stored(&checkpoint));

        let mut found = Found::Same;
        let is_recent = self.identified_at.is_some_and(|time| time.elapsed() < IDENTIFICATION);
        let needs_anchor =
            self.track.is_none() || asked.iter().any(|one| one.past(&checkpoint, &*log.log) != Past::New);
        if needs_anchor || !is_recent {
            found = identify(log, &mut checkpoint).await?;
            self.identified_at = Some(Instant::now());
        }
        // A work queue deletes each anchor at once. That is no reason to doubt the acks.
        if !needs_anchor && found != Found::Another {
            found = Found::Same;
        }
        let Some(track) = self.track.as_mut().filter(|_| found == Found::Same) else {
            self.look_away();
            checkpoint.passed.end = witnesses.passed_until(&look, &checkpoint).await?;
            return self.begin(setup, log, table, &look, checkpoint, found).await;
        };

        let identified = Box::new(checkpoint.clone());
        let end = progress.floor.min(track.trusted_from);
        if checkpoint.next < end {
            let checkpoint = &mut checkpoint;
            let gap = Gap {
                setup,
                log,
                table,
                witnesses,
                look: &look,
                checkpoint,
                end,
                findings: &mut self.findings,
            };
            seal.expect_commits();
            if gap.check_next().await? == Step::Later {
                return Ok(Outcome::Settled(identified));
            }
        }
        self.survey.iter().for_each(|survey| survey.report_to(&mut checkpoint));
        if checkpoint.unsurveyed.is_some() {
            hidden_gap::doubt_unless_kept(
                &mut checkpoint,
                notes::kept_since(setup.own(), &table.notes()?, look.now),
            );
        }
        track.advance(&look, &mut checkpoint);
        if let Some(tail) = track.tail_without_anchor(&look, &checkpoint, setup.shards.are_several()) {
            track.anchor_before(
                tail.end,
                log.last_among(&progress.partition, tail).await?,
                &mut checkpoint,
            );
        }
        if checkpoint.finished != identified.finished {
            checkpoint.sealed_at = Some(seal.after_commits(setup, table).await?);
        }
        if stored.is_none_or(|stored| is_worth_writing(&stored, &checkpoint)) {
            checkpoint.written_at = look.now;
            if !table.write(&checkpoint).await? {
                return Ok(Outcome::Contended(identified));
            }
            track.stored(&checkpoint);
            self.findings.reported.clear();
        }
        self.survey.iter_mut().for_each(Survey::note_written);
        Ok(if checkpoint.next < end {
            Outcome::Behind
        } else if progress.is_over {
            self.look_away();
            Outcome::Over
        } else {
            Outcome::Settled(Box::new(checkpoint))
        })
    }

    /// Begins a new track, and opens the checkpoint, so that purges spare its gap.
    async fn begin(
        &mut self,
        setup: &Setup,
        log: &Reader,
        table: &mut CheckpointTable<'_>,
        look: &Look<'_>,
        mut checkpoint: Checkpoint,
        found: Found,
    ) -> Result<Outcome, Failure> {
        self.passed = None;
        let mut start = Start {
            found,
            log_end: None,
            kept_since: None,
        };
        let has_gone_back = look.progress.floor < checkpoint.passed.end;
        if found != Found::Same || has_gone_back || hidden_gap::is_possible(look, &checkpoint) {
            start.log_end = Some(log.end(&checkpoint.partition).await?);
            start.kept_since = notes::kept_since(setup.own(), &notes::current(setup.own(), table).await?, look.now);
        }
        let (mut track, change) = Track::begin(look, &mut checkpoint, &start);
        self.findings.has_counted = false;
        self.findings.moved_until = match change {
            Some(Change::MovedForward(_)) => checkpoint.reread_from,
            _ => 0,
        };
        track.advance(look, &mut checkpoint);
        if !table.write(&checkpoint).await? {
            // Purges know nothing of it.
            checkpoint.is_open = false;
            return Ok(Outcome::Contended(Box::new(checkpoint)));
        }
        (self.track, self.has_had_checkpoint) = (Some(track), true);
        if let Some(change) = change {
            warn_of(change, setup, &checkpoint);
        }
        Ok(if checkpoint.next < look.progress.floor {
            Outcome::Behind
        } else {
            Outcome::Settled(Box::new(checkpoint))
        })
    }

    /// Creates a checkpoint that knows what it can of earlier messages, unless an operator has reset that knowledge. A
    /// subscription with a new name gets what others have finished in its partition.
    fn first_checkpoint(
        &self,
        log: &Reader,
        table: &CheckpointTable<'_>,
        look: &Look<'_>,
    ) -> Result<Checkpoint, Failure> {
        let mut first = look.first_checkpoint(&log.subscription);
        first.sharding = self.sharding;
        let (floor, reset_at) = (look.progress.floor, table.reset_at(&first.partition));
        if self.has_had_checkpoint && reset_at.is_some() {
            return Ok(first);
        }
        first.passed = reset_at.unwrap_or(0).min(floor)..floor;
        first.add_unsurveyed(first.passed.start..first.next, look.now);

        let mut others = table.checkpoints()?;
        others.retain(|other| other.partition == first.partition);
        // One anchor can only vouch for one of them.
        if let Some(best) = others
            .iter()
            .max_by_key(|other| (other.filter == first.filter, other.written_at))
            .cloned()
        {
            (first.filter, first.finished, first.former) = (best.filter, best.finished, best.former);
            (first.anchor, first.checked_anchor, first.sealed_at) = (best.anchor, best.checked_anchor, best.sealed_at);
            (first.left_out, first.accountable_from) = (best.left_out, best.accountable_from);
            first.shards_since = best.shards_since;
            (first.disputed, first.disputed_epoch) = (best.disputed, best.disputed_epoch);
            first.change_filter(&look.progress.filter);
            first.former.iter_mut().for_each(|former| former.is_complete = false);
        }
        for other in &others {
            first.doubt_what_was_passed(other);
        }
        Ok(first)
    }
}

fn is_worth_writing(stored: &Checkpoint, new: &Checkpoint) -> bool {
    let mut same_but_later = stored.clone();
    same_but_later.complete_at = new.complete_at;
    same_but_later != *new || new.complete_at >= stored.complete_at + HEARTBEAT
}

fn warn_of(change: Change, setup: &Setup, checkpoint: &Checkpoint) {
    let (group, partition) = (setup.store.group(), &checkpoint.partition);
    match change {
        Change::OtherLog => tracing::warn!(
            %group, partition,
            "the log was created again or truncated, or the ids are read differently; its checkpoint begins again, \
             and commits that were lost before cannot be found"
        ),
        Change::NoAnchor => tracing::warn!(
            %group, partition,
            "the broker has deleted the message by which the checkpoint recognizes the log, as in a compaction; the \
             checkpoint begins again, and covers only the older messages that still have a record"
        ),
        Change::OtherFilter => tracing::warn!(
            %group, partition,
            "the subscription's filter has changed; messages that the earlier filter has left out are processed only after \
             a rewind"
        ),
        Change::OtherShards => tracing::warn!(
            %group, partition, shard = setup.shard, position = checkpoint.next,
            "messages may have moved before all shards had caught up; if one was restored, its lost messages are processed \
             only after a rewind to this position"
        ),
        Change::MovedForward(positions) => tracing::warn!(
            %group, partition, positions,
            "an operator, another program or the broker's retention has moved the subscription forward; its checkpoint leaves \
             out those of these positions that have no record"
        ),
    }
}
