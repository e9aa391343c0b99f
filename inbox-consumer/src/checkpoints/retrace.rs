//! [`Retrace`]: keeps purges waiting while a subscription may be reading old messages that only their records cover.
//!
//! A rewind hides the gap that a crash or a restore has left: nobody knows any more how far the acks had got.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::operators::Anchor;
use inbox_core::{Checkpoint, Claim, Processed, Result};

use super::keeper::Setup;
use super::notes;
use super::track::Look;

/// A subscription that finishes nothing for this long has no old messages left.
const IDLE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Retrace {
    began: SystemTime,
    /// The checkpoint's next position, and since when it has been that.
    progress: (u64, SystemTime),
    /// A delivery whose record is looked up when it is finished.
    sample: Option<Anchor>,
}

impl Retrace {
    /// Returns `None` if the subscription is where the checkpoint's last consumer has left it.
    pub(super) fn suspect(look: &Look<'_>, checkpoint: &Checkpoint) -> Option<Self> {
        let may_hide_gap = checkpoint.is_open && look.progress.floor <= checkpoint.next;
        (may_hide_gap || look.has_moved(checkpoint)).then_some(Self {
            began: look.now,
            progress: (checkpoint.next, look.now),
            sample: None,
        })
    }

    /// Returns whether the subscription has reached new messages, or the end of the log.
    pub(super) async fn is_over(&mut self, setup: &Setup, look: &Look<'_>, checkpoint: &Checkpoint) -> Result<bool> {
        if self.progress.0 != checkpoint.next {
            self.progress = (checkpoint.next, look.now);
        }
        if look.progress.is_over || look.now >= self.progress.1 + IDLE {
            return Ok(true);
        }
        self.sample = self.sample.or(look.passed);
        let Some(sample) = self.sample.take_if(|sample| sample.position < look.progress.floor) else {
            return Ok(false);
        };
        let claim = setup.store.peek(sample.id()).await?;
        Ok(matches!(claim, Claim::Duplicate(Processed { at: Some(at), .. }) if at >= self.began))
    }
}

/// Reports a rewind that may hide a gap whose records are deleted. Nothing can skip the messages of such a gap.
pub(super) async fn report_if_unprotected(
    setup: &Setup,
    table: &CheckpointTable<'_>,
    look: &Look<'_>,
    checkpoint: &Checkpoint,
) -> Result<()> {
    let Checkpoint {
        partition,
        next,
        complete_at,
        ..
    } = checkpoint;
    let floor = look.progress.floor;
    let has_gone_back = floor < *next || (floor == *next && look.has_moved(checkpoint));
    if checkpoint.is_open && has_gone_back && !notes::records_are_whole(setup, table, *complete_at).await? {
        tracing::error!(
            group = %setup.store.group(), partition, position = next,
            since = %humantime::format_rfc3339_seconds(*complete_at),
            "the subscription was rewound after a crash or a restore, and records were deleted since; if the group had \
             processed messages from this position on, their effects are repeated"
        );
    }
    Ok(())
}
