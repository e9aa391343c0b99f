//! Recognizes a log by a checkpoint's anchors.

use std::collections::BTreeMap;
use std::ops::Range;

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use crate::checkpoints::ledger::{Recognition, anchors_of, end_of};
use crate::checkpoints::servers::{Failure, Reader};

/// What the log has at the position of an anchor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    Same,
    /// This message, which has the anchor's time. So it is probably the same one, read with another source of ids.
    OtherId(Anchor),
    Another,
    Nothing,
}

impl Found {
    async fn at(log: &Reader, partition: &str, anchor: Anchor) -> Result<Self, Failure> {
        let Some(mut message) = log.message_at(partition, anchor.position).await? else {
            return Ok(Self::Nothing);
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
            Self::Another
        })
    }

    const fn contradicts(self) -> bool {
        matches!(self, Self::OtherId(_) | Self::Another)
    }

    const fn with_other_id(self) -> Option<Anchor> {
        match self {
            Self::OtherId(anchor) => Some(anchor),
            Self::Same | Self::Another | Self::Nothing => None,
        }
    }
}

/// Returns whether this process gives the message of an anchor another id, if the log shows that message. Cancel safe.
pub(crate) async fn has_other_id(log: &Reader, partition: &str, anchor: Anchor) -> Option<bool> {
    match Found::at(log, partition, anchor).await.ok()? {
        Found::Same => Some(false),
        Found::OtherId(_) => Some(true),
        Found::Another | Found::Nothing => None,
    }
}

/// Finds out how much of the log is the one that a checkpoint speaks of, and in which this process has `seen` further messages.
/// The subscription has acknowledged the positions before the `unacked` ones, and had no deliveries after them. Cancel safe.
pub(crate) async fn recognize(
    log: &Reader,
    checkpoint: &Checkpoint,
    seen: &[Anchor],
    unacked: Range<u64>,
) -> Result<Recognition, Failure> {
    let mut probes = Probes {
        log,
        partition: &checkpoint.partition,
        found: BTreeMap::new(),
    };
    let mut faults = Vec::new();
    // The newest anchor vouches for what is covered, so the broker may have deleted that, as at the start of a replay.
    let (covered, new): (Vec<_>, Vec<_>) = seen.iter().partition(|anchor| checkpoint.covers(anchor.position));
    for anchor in checkpoint.anchor.iter().chain(new) {
        faults.extend((probes.find(*anchor).await? != Found::Same).then_some(anchor.position));
    }
    // A log can be replaced without a sign, and the newest anchor would follow.
    for anchor in checkpoint.checked_anchor.iter().chain(covered) {
        faults.extend(probes.find(*anchor).await?.contradicts().then_some(anchor.position));
    }
    let (Some(&first_fault), Some(&last_fault)) = (faults.iter().min(), faults.iter().max()) else {
        return Ok(Recognition::Same);
    };

    let mut confirmed = None;
    // An owner that had not noticed a change of the log can have added an anchor of the former one. So one is not enough.
    for anchor in anchors_of(checkpoint).filter(|anchor| anchor.position < first_fault) {
        match probes.find(anchor).await? {
            Found::Same => confirmed = Some(anchor),
            Found::OtherId(_) | Found::Another => break,
            Found::Nothing => {}
        }
    }
    let is_contradicted = probes.found.values().any(|(_, found)| found.contradicts());
    // Where the subscription has passed a position, the broker may have deleted its message, and the end says nothing.
    if is_contradicted || unacked.end <= last_fault {
        let log_end = log.end(&checkpoint.partition).await?;
        if is_contradicted || (log_end <= last_fault && !has_passed(log, checkpoint, last_fault).await?) {
            let with_other_id = probes.found.values().rev().find_map(|(_, found)| found.with_other_id());
            return Ok(Recognition::Other {
                confirmed,
                log_end,
                with_other_id,
            });
        }
    }
    let first = checkpoint.finished.iter().next().map_or(u64::MAX, |first| first.start);
    let older = first.min(checkpoint.next)..end_of(&checkpoint.finished).max(unacked.start);
    let mut has_older = confirmed.is_some();
    if !has_older && !older.is_empty() {
        has_older = match log.read(&checkpoint.partition, older.clone()).await {
            // A damaged message must not keep the checkpoint from moving on.
            Err(Failure::Log(_)) => true,
            excerpt => excerpt.map(|excerpt| !excerpt.messages.is_empty() || excerpt.end < older.end)?,
        };
    }
    if !has_older && !checkpoint.finished.is_empty() && log.end(&checkpoint.partition).await? <= last_fault {
        return Ok(Recognition::Empty);
    }
    Ok(Recognition::Deleted { confirmed, has_older })
}

/// Asks again, because a work queue deletes a message as soon as anybody has acknowledged it.
async fn has_passed(log: &Reader, checkpoint: &Checkpoint, position: u64) -> Result<bool, Failure> {
    let all = log.progress().await?;
    Ok((all.iter()).any(|one| *one.partition == checkpoint.partition && position < one.shared_until))
}

/// Reads each position once.
struct Probes<'p> {
    log: &'p Reader,
    partition: &'p str,
    found: BTreeMap<u64, (Anchor, Found)>,
}

impl Probes<'_> {
    async fn find(&mut self, anchor: Anchor) -> Result<Found, Failure> {
        if let Some((_, found)) = self.found.get(&anchor.position).filter(|(asked, _)| *asked == anchor) {
            return Ok(*found);
        }
        let found = Found::at(self.log, self.partition, anchor).await?;
        self.found.entry(anchor.position).or_insert((anchor, found));
        Ok(found)
    }
}
