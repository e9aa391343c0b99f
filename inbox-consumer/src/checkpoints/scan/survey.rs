//! [`Survey`]: adds older processed messages to a checkpoint.
//!
//! A survey also looks up messages that belong to other shards, because a resharding may route them to this shard in a
//! later replay.

use std::mem;
use std::ops::Range;
use std::time::SystemTime;

use inbox_core::operators::Ranges;
use inbox_core::{Checkpoint, Message, Result};

use crate::checkpoints::ledger::{RecordStatus, SurveyFindings, is_finished, thin_anchors};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::{Failure, LogReader, ShardContext, excerpt_anchors};
use crate::checkpoints::shards::{OtherShards, RecordLookup, RoutedMessage, Shards};

/// A *survey* is a background scan that backfills one partition's checkpoint. It reads acked messages from the broker,
/// and marks those with a record as finished. A replay then skips them even after their records are purged.
///
/// The survey runs between checkpoint updates, and each update stores its results. It is dropped when the
/// [window](crate::checkpoints::ledger::ObservationWindow) ends.
pub(crate) struct Survey {
    /// The partition's checkpoint, as of its last update.
    checkpoint: Checkpoint,
    /// The acked positions that the survey has yet to read.
    remaining: Range<u64>,
    /// The results that have not been written to the checkpoint yet.
    findings: SurveyFindings,
    /// Reads and corrects the other shards' checkpoints. `None` if the consumer has only one database.
    other_shards: Option<OtherShards>,
    /// Whether our last attempt to read messages from the broker failed.
    last_read_failed: bool,
}

impl Survey {
    /// Plans a survey of the checkpoint's [unsurveyed](Checkpoint::unsurveyed) range that stops before `end`. Returns
    /// `None` if there is nothing to do.
    ///
    /// Normally continues where the `previous` survey stopped. Starts afresh if the start of `unsurveyed` has moved
    /// outside the positions that `previous` has read, for example because another process got further.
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

    /// Returns whether this survey must start over.
    ///
    /// The survey does not look up positions that the checkpoint already lists as finished. Another process can later
    /// take positions off that list, for example if it suspects that the log was truncated. If the `current` checkpoint
    /// has lost positions that we skipped, we must go back and look up their records.
    pub(crate) fn is_stale(&self, current: &Checkpoint) -> bool {
        let mut uncovered = self.checkpoint.finished.clone();
        uncovered.remove([0..self.findings.positions.start, self.remaining.start..u64::MAX]);
        uncovered.remove(current.finished.iter());
        let mut filters = self.checkpoint.former.iter().zip(&current.former);
        !uncovered.is_empty() || filters.any(|(old, new)| new.recognized_until < old.recognized_until)
    }

    /// Reads the next batch of messages from the broker and notes which of them are finished. If the checkpoint already
    /// lists the next positions as finished, only moves past them. Cancel safe.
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
        // Consider the survey stuck only after two failed reads in a row, which are 30 seconds apart. A single failure
        // may be a brief broker outage.
        self.findings.is_blocked = self.last_read_failed && excerpt.is_err();
        self.last_read_failed = excerpt.is_err();
        let mut excerpt = excerpt?;
        let seen = excerpt_anchors(&excerpt);
        // Mark nothing as finished beyond the last message that we read. If the log ends at 100 and an operator has
        // reset the offset to 150, positions 100 to 149 look acked but are still empty. Messages published there later
        // must not count as finished.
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
        // A record lookup would conflict with a worker that is processing the same message. These messages are all
        // acked, so no worker has them.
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

    /// Returns the parts of `start..end` that can be marked as finished.
    ///
    /// We cut the `missing` messages (those without a record) out of the range. For example, 10..20 without 13 leaves
    /// 10..13 and 14..20. We keep each piece that contains a `finished` message. We also keep the first piece if the
    /// position just before `start` is already marked as finished.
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

    /// Removes the messages that this shard never processed from the other shards' checkpoints. Cancel safe.
    ///
    /// Each shard assumes that the other shards have processed their own messages, and lists those as finished too. If
    /// a resharding later routed one of our unprocessed messages to such a shard, a replay would wrongly skip it.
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
        self.findings.positions = mem::take(&mut self.findings).positions;
    }
}

/// Returns the position and [`RecordStatus`] of each message that belongs to this shard, in log order.
///
/// - `finished`: the messages that are known to be processed.
/// - `missing`: the messages without a record. We omit any whose record an operator deleted on purpose with `forget`.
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

/// Decides whether a purge can explain why `message` has no record.
///
/// A record is always newer than its message, so a purge cannot have deleted the record if either of these holds:
///
/// - The message was published after `kept_since`, a time since which no record has been purged.
/// - The message is younger than the retention.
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
