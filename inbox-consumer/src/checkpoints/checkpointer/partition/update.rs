//! The inputs of one checkpoint update, and its permit to read the broker's log.

use inbox_core::Checkpoint;
use tokio::sync::{Notify, SemaphorePermit};

use crate::checkpoints::checkpointer::read_limiter::ReadKind;
use crate::checkpoints::checkpointer::start::{ArchivedCheckpoints, needs_first_anchor};
use crate::checkpoints::checkpointer::task_context::TaskContext;
use crate::checkpoints::gate::ReplayCheck;
use crate::checkpoints::ledger::{IdChange, Ledger, PartitionKind, PartitionObservation, ReplayStatus};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::LogReader;

#[derive(Clone, Copy)]
pub(crate) enum Urgency<'u> {
    /// These deliveries may be replays, and cannot go to the workers until the checkpoint update completes.
    DeliveriesWaiting(&'u [ReplayCheck]),
    /// No delivery is waiting for the checkpoint update. The `Notify` fires when one starts to wait.
    IdleUntil(&'u Notify),
}

/// Whether a checkpoint update may read from the broker's log now, given the limit on concurrent background reads.
pub(super) enum ReadPermit<'c> {
    Acquired {
        _permit: SemaphorePermit<'c>,
    },
    /// Deliveries are waiting for this update, so it bypasses the read limiter.
    NotNeeded,
    NotAcquired,
}

/// The inputs of one checkpoint update.
pub(super) struct UpdateContext<'v, 's> {
    pub(super) poll: &'v ShardPoll<'s>,
    pub(super) observation: PartitionObservation<'v>,
    pub(super) urgency: Urgency<'v>,
    pub(super) stored: Option<&'v Checkpoint>,
    pub(super) id_change: Option<IdChange>,
}

impl UpdateContext<'_, '_> {
    pub(super) const fn checks(&self) -> &[ReplayCheck] {
        match self.urgency {
            Urgency::DeliveriesWaiting(checks) => checks,
            Urgency::IdleUntil(_) => &[],
        }
    }

    /// Returns whether we may try to let deliveries through first, and check afterward that the broker's log was not
    /// replaced. All of these must hold:
    ///
    /// - Deliveries are waiting.
    /// - The partition has one owner at a time, as on Kafka.
    /// - The partition has no [archive](Ledger::to_archive). A broker that has switched logs once may switch back.
    pub(super) fn can_use_fast_path(&self, log: &LogReader) -> bool {
        let archives = ArchivedCheckpoints::of(
            &log.subscription,
            self.poll.stored(&self.observation.progress.partition),
        );
        !self.checks().is_empty() && self.observation.kind == PartitionKind::Owned && archives.is_empty()
    }

    /// Uses the first waiting delivery as the checkpoint's [anchor](inbox_core::operators::Anchor).
    ///
    /// Does nothing if the checkpoint [needs no anchor](needs_first_anchor), or is behind the
    /// [floor](crate::broker::LogProgress::floor).
    pub(super) async fn anchor_first_delivery(&self, log: &LogReader, ledger: &mut Ledger) {
        let row = ledger.row();
        let is_needed = needs_first_anchor(self.observation.kind, row) && self.observation.progress.floor <= row.next;
        let Some(first) = self.checks().first().filter(|_| is_needed) else {
            return;
        };
        // The anchor must be a message from the broker's current log. We archive a checkpoint when the log is replaced,
        // so if an archive exists, the delivery could still come from the old log. In that case, read the message that
        // the current log has at the delivery's position.
        let anchor = if ArchivedCheckpoints::of(&log.subscription, self.poll.stored(&row.partition)).is_empty() {
            Some(first.anchor)
        } else {
            // A message that cannot be read must not hold up its partition.
            log.anchor_at(&row.partition, first.position()).await.ok().flatten()
        };
        ledger.on_anchors_seen(anchor.as_slice());
    }

    pub(super) fn has_replays(&self, log: &LogReader, row: &Checkpoint) -> bool {
        self.checks()
            .iter()
            .any(|check| check.replay_status(row, &*log.inner) != ReplayStatus::New)
    }
}

impl<'c> ReadPermit<'c> {
    /// Waits for a permit to read the log, unless deliveries are already waiting for this checkpoint update. Returns
    /// `NotAcquired` if some start to wait in the meantime, so that the caller can restart the update and bypass the
    /// limiter.
    pub(super) async fn acquire(ctx: &'c TaskContext<'_>, urgency: Urgency<'_>, kind: ReadKind) -> Self {
        let Urgency::IdleUntil(checks_arrived) = urgency else {
            return Self::NotNeeded;
        };
        tokio::select! {
            biased;
            Some(permit) = ctx.read_limiter.acquire(kind) => Self::Acquired { _permit: permit },
            () = checks_arrived.notified() => Self::NotAcquired,
        }
    }

    pub(super) fn try_acquire(ctx: &'c TaskContext<'_>) -> Self {
        ctx.read_limiter
            .try_acquire(ReadKind::Anchors)
            .map_or(Self::NotAcquired, |permit| Self::Acquired { _permit: permit })
    }
}
