//! [`Survey`]: a background scan that backfills a checkpoint. It reads messages that the subscription has already
//! passed, and marks those with a record as finished before a purge deletes the record.
//!
//! It also looks up other shards' messages, because resharding may route them to this shard in a later replay.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::operators::Ranges;
use inbox_core::{Checkpoint, Message, Result};

use crate::checkpoints::ledger::{RecordStatus, SurveyFindings, is_finished, thin_anchors};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::{Failure, LogReader, ShardContext, excerpt_anchors};
use crate::checkpoints::shards::{OtherShards, RecordLookup, RoutedMessage, Shards};

/// A background scan of one partition for messages that have records. It runs between checkpoint updates, which store
/// its findings, and is dropped when the partition's observation window ends.
pub(crate) struct Survey {
    /// The checkpoint as of the last update.
    checkpoint: Checkpoint,
    /// The positions still to read. They are all acked, so no worker is processing their messages.
    remaining: Range<u64>,
    /// The results that have not been written to the checkpoint yet.
    findings: SurveyFindings,
    /// `None` if the consumer has only one database.
    other_shards: Option<OtherShards>,
    /// Whether the survey's last read of the log failed.
    last_read_failed: bool,
}

impl Survey {
    /// Plans a survey of the checkpoint's unsurveyed positions below `end`, or returns `None` if there is nothing to
    /// do. Resumes `previous`, unless the stored range now starts outside what `previous` has read, as when another
    /// process got further.
    pub(crate) fn plan(previous: Option<Self>, checkpoint: &Checkpoint, end: u64, shards: &Shards) -> Option<Self> {
        let unsurveyed = match &checkpoint.unsurveyed {
            Some(stored) => stored.positions.clone(),
            None if checkpoint.left_out.is_empty() => return None,
            None => 0..0,
        };
        let mut survey = Self {
            checkpoint: checkpoint.clone(),
            remaining: unsurveyed.start..unsurveyed.end.min(checkpoint.next).min(end),
            findings: SurveyFindings::default(),
            other_shards: shards.other_shards(),
            last_read_failed: false,
        };
        let is_resumable = |previous: &Self| {
            (previous.findings.positions.start..=previous.remaining.start).contains(&unsurveyed.start)
        };
        if let Some(previous) = previous.filter(is_resumable) {
            survey.remaining.start = previous.remaining.start;
            survey.findings = previous.findings;
            survey.other_shards = previous.other_shards;
            survey.last_read_failed = previous.last_read_failed;
            if let Some(other_shards) = &mut survey.other_shards {
                other_shards.invalidate_cache();
            }
        }
        survey.findings.positions.start = unsurveyed.start;
        Some(survey)
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.remaining.is_empty()
    }

    pub(crate) fn has_covered(&self) -> bool {
        !self.findings.finished.is_empty()
    }

    /// Returns whether the `current` checkpoint has lost coverage that this survey relied on, as when another process
    /// finds anchors deleted. The survey did not look up the records at those positions, so it must read them again.
    pub(crate) fn is_stale(&self, current: &Checkpoint) -> bool {
        let mut uncovered = self.checkpoint.finished.clone();
        uncovered.remove([0..self.findings.positions.start, self.remaining.start..u64::MAX]);
        uncovered.remove(current.finished.iter());
        let mut filters = self.checkpoint.former.iter().zip(&current.former);
        !uncovered.is_empty() || filters.any(|(old, new)| new.recognized_until < old.recognized_until)
    }

    /// Surveys the next batch of messages, or skips a range that is already finished. Cancel safe.
    pub(crate) async fn step(
        &mut self,
        shard: &ShardContext,
        log: &LogReader,
        shards: &Shards,
        poll: &ShardPoll<'_>,
    ) -> Result<(), Failure> {
        let (checkpoint, start) = (&self.checkpoint, self.remaining.start);
        if let Some(finished) = checkpoint.finished.around(start) {
            self.remaining.start = finished.end;
            return Ok(());
        }
        if let Some(other_shards) = &mut self.other_shards {
            self.remaining.end = self
                .remaining
                .end
                .min(other_shards.survey_limit(shard, checkpoint).await?);
            if self.remaining.is_empty() {
                return Ok(());
            }
        }
        let excerpt = log.read(&checkpoint.partition, self.remaining.clone()).await;
        // Consider the survey stuck only after two consecutive failed reads, which are 30 seconds apart. A single
        // failure may be a brief outage.
        self.findings.is_blocked = self.last_read_failed && excerpt.is_err();
        self.last_read_failed = excerpt.is_err();
        let mut excerpt = excerpt?;
        let seen = excerpt_anchors(&excerpt);
        // Cover positions only up to the last message that we read. A subscription can be moved past the end of the
        // log, so the empty positions after that message may still receive new messages.
        let Some(end) = seen.last().map(|last| last.position + 1) else {
            self.remaining.start = excerpt.end;
            return Ok(());
        };
        (excerpt.messages).retain(|fetched| !is_finished(checkpoint, &*log.inner, fetched));
        let is_confirmed = |message: &RoutedMessage| {
            self.other_shards
                .iter()
                .any(|others| others.confirms_finished(message, &*log.inner))
        };
        let (mut finished, unknown): (Vec<_>, Vec<_>) = shards
            .route_messages(shard, excerpt.messages)
            .into_iter()
            .partition(is_confirmed);
        let RecordLookup { recorded, missing } = shards.look_up_records(unknown).await?;
        finished.extend(recorded);
        let statuses = record_statuses(shard, poll, &finished, &missing).await?;

        if let Some(other_shards) = &mut self.other_shards {
            other_shards.queue_corrections(shard, checkpoint, &missing, &*log.inner);
        }
        self.findings.statuses.extend(statuses);
        let covered = self.finished_ranges(start..end, &finished, &missing);
        if !covered.is_empty() {
            self.findings.finished.extend(covered.iter());
            self.findings.anchors.extend(seen);
            thin_anchors(&mut self.findings.anchors);
        }
        self.remaining.start = end;
        Ok(())
    }

    /// Splits `start..end` at the `missing` messages, and returns the pieces that can be marked as finished: those that
    /// contain a `finished` message or extend a range that is already covered.
    fn finished_ranges(
        &self,
        Range { start, end }: Range<u64>,
        finished: &[RoutedMessage],
        missing: &[RoutedMessage],
    ) -> Ranges {
        let holes = missing.iter().map(RoutedMessage::position);
        let starts = [start].into_iter().chain(holes.clone().map(|hole| hole + 1));
        let ranges = starts.zip(holes.chain([end])).map(|(start, end)| start..end);
        let is_covered = |position| {
            self.checkpoint
                .finished
                .around(position)
                .or(self.findings.finished.around(position))
                .is_some()
        };
        let extends_coverage = start.checked_sub(1).is_some_and(is_covered);
        let is_finished = |range: &Range<u64>| {
            (extends_coverage && range.start == start)
                || finished.iter().any(|message| range.contains(&message.position()))
        };
        ranges.filter(is_finished).collect()
    }

    /// Removes the positions of this shard's unprocessed messages from the other shards' checkpoints, which may have
    /// assumed that they were finished. Cancel safe.
    pub(crate) async fn correct_other_shards(&mut self, shard: &ShardContext) -> Result<()> {
        if let Some(other_shards) = &mut self.other_shards {
            let left_out = other_shards.apply_corrections(shard, &self.checkpoint).await?;
            self.findings.left_out.extend(left_out.iter());
        }
        Ok(())
    }

    pub(crate) fn findings(&mut self) -> &SurveyFindings {
        let pending = self
            .other_shards
            .as_ref()
            .and_then(OtherShards::first_pending_correction);
        self.findings.positions.end = pending.unwrap_or(self.remaining.start);
        &self.findings
    }

    pub(crate) fn on_written(&mut self) {
        self.findings = SurveyFindings {
            positions: self.findings.positions.clone(),
            ..SurveyFindings::default()
        };
    }
}

/// Returns the position and record status of each message that belongs to this shard, in log order. Omits messages
/// whose records an operator deleted with `forget`.
async fn record_statuses(
    shard: &ShardContext,
    poll: &ShardPoll<'_>,
    finished: &[RoutedMessage],
    missing: &[RoutedMessage],
) -> Result<Vec<(u64, RecordStatus)>> {
    let is_own = |message: &&RoutedMessage| message.shard == shard.index;
    let mut statuses: Vec<_> = (finished
        .iter()
        .filter(is_own)
        .map(|message| (message.position(), RecordStatus::AccountedFor)))
    .collect();
    if missing.iter().any(|message| is_own(&message)) {
        let (forgotten, kept_since) = (poll.forgotten().await?, poll.kept_since().await?);
        let missing = missing
            .iter()
            .filter(is_own)
            .filter(|message| !forgotten.contains(&message.fetched.message.id));
        statuses.extend(missing.map(|message| {
            (
                message.position(),
                classify_missing(shard, &message.fetched.message, poll.now, kept_since),
            )
        }));
    }
    statuses.sort_by_key(|(position, _)| *position);
    Ok(statuses)
}

/// Decides whether a purge can explain a message's missing record. A record is never older than its message, so a
/// recently published message cannot have been purged.
fn classify_missing(
    shard: &ShardContext,
    message: &Message,
    now: SystemTime,
    kept_since: Option<SystemTime>,
) -> RecordStatus {
    let Some(time) = message.published_at else {
        return RecordStatus::MaybePurged;
    };
    match shard.retention {
        _ if kept_since.is_some_and(|kept| kept <= time) => RecordStatus::Missing,
        Some(retention) if now.duration_since(time).unwrap_or_default() < retention => RecordStatus::Missing,
        Some(_) => RecordStatus::Expired,
        None => RecordStatus::MaybePurged,
    }
}
