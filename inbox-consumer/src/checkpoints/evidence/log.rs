//! Checks that the broker's log is still the one that a checkpoint describes.
//!
//! A recreated or truncated log reuses positions. To detect that, we compare the checkpoint's [anchors](Anchor) with
//! the messages that the log has now.

use std::collections::BTreeMap;
use std::ops::Range;

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use crate::checkpoints::ledger::{LogMatch, anchors_of, end_of};
use crate::checkpoints::servers::{Failure, LogReader};

/// The result of looking up an [`Anchor`] at its position in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeResult {
    Same,
    /// The message has the expected publish time but a different id. It is probably the same message, and the consumer
    /// now derives ids differently. Holds the message's position and publish time with the new id.
    OtherId(Anchor),
    OtherMessage,
    Missing,
}

impl ProbeResult {
    async fn read(log: &LogReader, partition: &str, anchor: Anchor) -> Result<Self, Failure> {
        let Some(mut message) = log.message_at(partition, anchor.position).await? else {
            return Ok(Self::Missing);
        };
        let found = Anchor::new(anchor.position, &message);
        if found == anchor {
            return Ok(Self::Same);
        }
        message.id = anchor.id();
        let has_same_time = message.published_at.is_some() && Anchor::new(anchor.position, &message) == anchor;
        Ok(if has_same_time {
            Self::OtherId(found)
        } else {
            Self::OtherMessage
        })
    }

    const fn contradicts(self) -> bool {
        matches!(self, Self::OtherId(_) | Self::OtherMessage)
    }
}

/// Returns whether this process derives message ids differently from the one that wrote the checkpoint. Rereads the
/// message of `anchor` and compares the ids.
///
/// Returns `None` if the read fails or the log no longer has that message. Cancel safe.
pub(crate) async fn has_other_id(log: &LogReader, partition: &str, anchor: Anchor) -> Option<bool> {
    match ProbeResult::read(log, partition, anchor).await.ok()? {
        ProbeResult::Same => Some(false),
        ProbeResult::OtherId(_) => Some(true),
        ProbeResult::OtherMessage | ProbeResult::Missing => None,
    }
}

/// Checks whether the broker's log was truncated or replaced since the checkpoint was written, by looking up its
/// [anchors](Anchor). Cancel safe.
///
/// - `seen`: more messages to check, which this process has received or read from the log.
/// - `unacked`: the positions that other clients may have received but not yet acked. Starts at the
///   [floor](crate::broker::LogProgress::floor).
pub(crate) async fn verify_anchors(
    log: &LogReader,
    checkpoint: &Checkpoint,
    seen: &[Anchor],
    unacked: Range<u64>,
) -> Result<LogMatch, Failure> {
    let mut probes = ProbeCache {
        log,
        partition: &checkpoint.partition,
        results: BTreeMap::new(),
    };
    let mut mismatches = Vec::new();
    // The log must still have the newest anchor, which confirms the finished positions up to it (`covered`). The log
    // must also have each other message that we have `seen`.
    let (covered, new): (Vec<_>, Vec<_>) = seen.iter().partition(|anchor| checkpoint.covers(anchor.position));
    for anchor in checkpoint.anchor.iter().chain(new) {
        mismatches.extend((probes.probe(*anchor).await? != ProbeResult::Same).then_some(anchor.position));
    }
    // Check older messages too. If the log was replaced without our noticing, `anchor` may have been taken from the new
    // log, and then it matches. `checked_anchor` was saved at the previous check, so it still comes from the old log.
    //
    // For these older messages, only a different message counts as a mismatch. A missing message is normal, because the
    // broker may delete old messages even while we replay them.
    for anchor in checkpoint.checked_anchor.iter().chain(covered) {
        mismatches.extend(probes.probe(*anchor).await?.contradicts().then_some(anchor.position));
    }
    let (Some(&first_mismatch), Some(&last_mismatch)) = (mismatches.iter().min(), mismatches.iter().max()) else {
        return Ok(LogMatch::Same);
    };

    let mut confirmed = None;
    // Find out how far the log is unchanged. Compare the checkpoint's anchors with the log, oldest first, and stop at
    // the first that differs. A match after that point would be misleading: a consumer may have stored that anchor from
    // the new log, before it noticed that the log had been replaced.
    for anchor in anchors_of(checkpoint).filter(|anchor| anchor.position < first_mismatch) {
        match probes.probe(anchor).await? {
            ProbeResult::Same => confirmed = Some(anchor),
            ProbeResult::OtherId(_) | ProbeResult::OtherMessage => break,
            ProbeResult::Missing => {}
        }
    }
    let is_contradicted = probes.results.values().any(|(_, found)| found.contradicts());
    // The log has changed if we found a different message than we expected. A missing message is weaker evidence,
    // because the broker may delete a message once it is acked. We conclude that the log was truncated only if it now
    // ends before the missing message, and no other client can have received and acked that message.
    if is_contradicted || unacked.end <= last_mismatch {
        let log_end = log.end(&checkpoint.partition).await?;
        if is_contradicted
            || (log_end <= last_mismatch && !subscription_has_passed(log, checkpoint, last_mismatch).await?)
        {
            let with_other_id = probes.results.values().rev().find_map(|(_, found)| match found {
                ProbeResult::OtherId(anchor) => Some(*anchor),
                _ => None,
            });
            return Ok(LogMatch::Diverged {
                confirmed,
                log_end,
                with_other_id,
            });
        }
    }
    let first = checkpoint.finished.iter().next().map_or(u64::MAX, |first| first.start);
    let older = first.min(checkpoint.next)..end_of(&checkpoint.finished).max(unacked.start);
    let mut has_older_messages = confirmed.is_some();
    if !has_older_messages && !older.is_empty() {
        has_older_messages = match log.read(&checkpoint.partition, older.clone()).await {
            // If the read fails, assume that the range has messages. Returning the error would let one corrupt message
            // block every update of the checkpoint.
            Err(Failure::Log(_)) => true,
            excerpt => excerpt.map(|excerpt| !excerpt.messages.is_empty() || excerpt.end < older.end)?,
        };
    }
    if !has_older_messages && !checkpoint.finished.is_empty() && log.end(&checkpoint.partition).await? <= last_mismatch
    {
        return Ok(LogMatch::Empty);
    }
    Ok(LogMatch::AnchorsDeleted {
        confirmed,
        has_older_messages,
    })
}

/// Returns whether another client may have received the message at `position`.
///
/// Asks the broker instead of using our last poll. Since that poll, another client may have received and acked the
/// message, and a work queue would then have deleted it. We must not mistake that deletion for a truncated log.
async fn subscription_has_passed(log: &LogReader, checkpoint: &Checkpoint, position: u64) -> Result<bool, Failure> {
    let partitions = log.progress().await?;
    Ok((partitions.iter())
        .any(|progress| *progress.partition == checkpoint.partition && position < progress.shared_until))
}

/// Caches the lookups of [anchors](Anchor), so that one verification of the log does not read the same message from the
/// broker twice.
struct ProbeCache<'p> {
    log: &'p LogReader,
    partition: &'p str,
    results: BTreeMap<u64, (Anchor, ProbeResult)>,
}

impl ProbeCache<'_> {
    async fn probe(&mut self, anchor: Anchor) -> Result<ProbeResult, Failure> {
        if let Some((_, found)) = self
            .results
            .get(&anchor.position)
            .filter(|(probed, _)| *probed == anchor)
        {
            return Ok(*found);
        }
        let found = ProbeResult::read(self.log, self.partition, anchor).await?;
        self.results.entry(anchor.position).or_insert((anchor, found));
        Ok(found)
    }
}
