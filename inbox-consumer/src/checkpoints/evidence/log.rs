//! Recognizes a log by a checkpoint's anchors.

use std::collections::BTreeMap;
use std::ops::Range;

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use crate::checkpoints::ledger::{LogMatch, anchors_of, end_of};
use crate::checkpoints::servers::{Failure, LogReader};

/// What the log has at the position of an anchor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeResult {
    Same,
    /// This message, which has the anchor's time. So it is probably the same one, read with another source of ids.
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

/// Returns whether this process gives the message of an anchor another id, if the log shows that message. Cancel safe.
pub(crate) async fn has_other_id(log: &LogReader, partition: &str, anchor: Anchor) -> Option<bool> {
    match ProbeResult::read(log, partition, anchor).await.ok()? {
        ProbeResult::Same => Some(false),
        ProbeResult::OtherId(_) => Some(true),
        ProbeResult::OtherMessage | ProbeResult::Missing => None,
    }
}

/// Finds out how much of the log is the one that a checkpoint speaks of, and in which this process has `seen` further messages.
/// The subscription has acknowledged the positions before the `unacked` ones, and had no deliveries after them. Cancel safe.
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
    // The newest anchor vouches for what is covered, so the broker may have deleted that, as at the start of a replay.
    let (covered, new): (Vec<_>, Vec<_>) = seen.iter().partition(|anchor| checkpoint.covers(anchor.position));
    for anchor in checkpoint.anchor.iter().chain(new) {
        mismatches.extend((probes.probe(*anchor).await? != ProbeResult::Same).then_some(anchor.position));
    }
    // A log can be replaced without a sign, and the newest anchor would follow.
    for anchor in checkpoint.checked_anchor.iter().chain(covered) {
        mismatches.extend(probes.probe(*anchor).await?.contradicts().then_some(anchor.position));
    }
    let (Some(&first_mismatch), Some(&last_mismatch)) = (mismatches.iter().min(), mismatches.iter().max()) else {
        return Ok(LogMatch::Same);
    };

    let mut confirmed = None;
    // An owner that had not noticed a change of the log can have added an anchor of the former one. So one is not enough.
    for anchor in anchors_of(checkpoint).filter(|anchor| anchor.position < first_mismatch) {
        match probes.probe(anchor).await? {
            ProbeResult::Same => confirmed = Some(anchor),
            ProbeResult::OtherId(_) | ProbeResult::OtherMessage => break,
            ProbeResult::Missing => {}
        }
    }
    let is_contradicted = probes.results.values().any(|(_, found)| found.contradicts());
    // Where the subscription has passed a position, the broker may have deleted its message, and the end says nothing.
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
            // A damaged message must not keep the checkpoint from moving on.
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

/// Asks again, because a work queue deletes a message as soon as anybody has acknowledged it.
async fn subscription_has_passed(log: &LogReader, checkpoint: &Checkpoint, position: u64) -> Result<bool, Failure> {
    let partitions = log.progress().await?;
    Ok((partitions.iter())
        .any(|progress| *progress.partition == checkpoint.partition && position < progress.shared_until))
}

/// Reads each position once.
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
