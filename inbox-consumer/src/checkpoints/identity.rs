//! Recognizes a log by a checkpoint's anchors.

use inbox_core::Checkpoint;
use inbox_core::operators::Anchor;

use super::servers::{Failure, Reader};

/// What the log has at the position of a checkpoint's anchor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Found {
    /// The same message, or the checkpoint has no anchor.
    Same,
    Another,
    /// Nothing, although it has older messages.
    Hole,
    Nothing,
}

/// Finds out whether the log is the one that the checkpoint speaks of.
pub(super) async fn identify(log: &Reader, checkpoint: &mut Checkpoint) -> Result<Found, Failure> {
    let Some(anchor) = checkpoint.anchor else {
        return Ok(Found::Same);
    };
    let earlier = checkpoint
        .checked_anchor
        .replace(anchor)
        .filter(|earlier| *earlier != anchor);
    if let Some(earlier) = earlier {
        if find(log, &checkpoint.partition, earlier).await? == Found::Another {
            return Ok(Found::Another);
        }
    }
    let found = find(log, &checkpoint.partition, anchor).await?;
    let first = checkpoint
        .finished
        .iter()
        .next()
        .map_or(anchor.position, |first| first.start);
    if found == Found::Nothing && first < anchor.position {
        let older = log.read(&checkpoint.partition, first..anchor.position).await?;
        if !older.messages.is_empty() {
            return Ok(Found::Hole);
        }
    }
    Ok(found)
}

async fn find(log: &Reader, partition: &str, anchor: Anchor) -> Result<Found, Failure> {
    Ok(match log.message_at(partition, anchor.position).await? {
        Some(found) if Anchor::new(anchor.position, &found) == anchor => Found::Same,
        Some(_) => Found::Another,
        None => Found::Nothing,
    })
}
