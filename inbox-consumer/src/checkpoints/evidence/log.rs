//! Checks that the broker's log is still the one that a checkpoint describes.
//!
//! A recreated or truncated log reuses positions. To detect that, a checkpoint stores *anchors* (the position, id and
//! publish time of a few messages), and we compare them with the messages that the log has now.

use std::collections::BTreeMap;
use std::ops::Range;

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use crate::checkpoints::ledger::{LogMatch, anchors_of, end_of};
use crate::checkpoints::servers::{Failure, LogReader};

/// The result of looking up an anchor, a past message that the checkpoint remembers, at its position in the log.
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

    const fn anchor_with_other_id(self) -> Option<Anchor> {
        match self {
            Self::OtherId(anchor) => Some(anchor),
            Self::Same | Self::OtherMessage | Self::Missing => None,
        }
    }
}

/// Returns whether this process derives message ids differently from the one that wrote the checkpoint. Rereads
/// `anchor`, a past message that the checkpoint remembers, and compares the ids.
///
/// Returns `None` if the read fails or the log no longer has that message. Cancel safe.
pub(crate) async fn has_other_id(log: &LogReader, partition: &str, anchor: Anchor) -> Option<bool> {
    match ProbeResult::read(log, partition, anchor).await.ok()? {
        ProbeResult::Same => Some(false),
        ProbeResult::OtherId(_) => Some(true),
        ProbeResult::OtherMessage | ProbeResult::Missing => None,
    }
}

/// Finds out how much of the broker's log is still the one that the checkpoint describes, by looking up its anchors
/// (past messages whose positions and ids it stores). Cancel safe.
///
/// `seen` lists further messages that this process has received or read, which are checked too. `unacked` starts at the
/// broker's committed offset and ends after the last position that another client may have received.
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
    // The checkpoint's newest sample message (`anchor`) must still be in the log, and so must the `seen` messages that
    // are new to the checkpoint. A `seen` message that is already finished may be missing, because the broker may
    // delete old messages while we replay them. The anchor vouches for those positions.
    let (covered, new): (Vec<_>, Vec<_>) = seen.iter().partition(|anchor| checkpoint.covers(anchor.position));
    for anchor in checkpoint.anchor.iter().chain(new) {
        mismatches.extend((probes.probe(*anchor).await? != ProbeResult::Same).then_some(anchor.position));
    }
    // Also look up the message that identified the log at the last verification. If the log was silently replaced since
    // then, the newest sample message may already come from the new log, and would match.
    for anchor in checkpoint.checked_anchor.iter().chain(covered) {
        mismatches.extend(probes.probe(*anchor).await?.contradicts().then_some(anchor.position));
    }
    let (Some(&first_mismatch), Some(&last_mismatch)) = (mismatches.iter().min(), mismatches.iter().max()) else {
        return Ok(LogMatch::Same);
    };

    let mut confirmed = None;
    // Find the newest sample message (anchor) that still matches, but stop at the first one that a different message
    // has replaced. A later match proves nothing: a consumer that had not yet noticed a log change may have stored
    // anchors from both logs.
    for anchor in anchors_of(checkpoint).filter(|anchor| anchor.position < first_mismatch) {
        match probes.probe(anchor).await? {
            ProbeResult::Same => confirmed = Some(anchor),
            ProbeResult::OtherId(_) | ProbeResult::OtherMessage => break,
            ProbeResult::Missing => {}
        }
    }
    let is_contradicted = probes.results.values().any(|(_, found)| found.contradicts());
    // A missing message indicates a truncation only if the log now ends before it and the subscription has not passed
    // it. Once a message is acked, the broker may simply have deleted it, and the log's end tells us nothing.
    if is_contradicted || unacked.end <= last_mismatch {
        let log_end = log.end(&checkpoint.partition).await?;
        if is_contradicted
            || (log_end <= last_mismatch && !subscription_has_passed(log, checkpoint, last_mismatch).await?)
        {
            let with_other_id = probes
                .results
                .values()
                .rev()
                .find_map(|(_, found)| found.anchor_with_other_id());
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
            // Assume that older messages exist if the read fails. Otherwise one corrupt message could keep the
            // checkpoint from ever being updated.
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

/// Returns whether another client may have received the message at `position`. Requests fresh progress, because a
/// work-queue stream deletes a message as soon as anyone acks it, which may have happened since our last poll.
async fn subscription_has_passed(log: &LogReader, checkpoint: &Checkpoint, position: u64) -> Result<bool, Failure> {
    let partitions = log.progress().await?;
    Ok((partitions.iter())
        .any(|progress| *progress.partition == checkpoint.partition && position < progress.shared_until))
}

/// Caches the lookups of a checkpoint's sample messages, so that one verification of the log does not read the same
/// message from the broker twice.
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
