//! Finds acked messages whose records a database restore or failover has lost, and hands them to the workers again.
//!
//! We look for such messages in the [gap](Ledger::gap), one batch at a time.

use std::ops::Range;
use std::sync::Arc;

use futures_util::future::join_all;
use inbox_core::{Checkpoint, Error, ErrorKind, Message};
use tokio::sync::oneshot;

use super::{GapResume, PartitionUpdater, UpdateContext};
use crate::checkpoints::gate::CheckpointerEvent;
use crate::checkpoints::ledger::Ledger;
use crate::checkpoints::scan::{GapCheck, GapScan, LostMessages};
use crate::checkpoints::servers::Failure;
use crate::engine::options::Checkpointing;

impl<'s> PartitionUpdater<'_, 's> {
    pub(super) async fn check_gap(
        &mut self,
        update: &UpdateContext<'_, 's>,
        ledger: &mut Ledger,
        positions: Range<u64>,
    ) -> Result<GapCheck, Failure> {
        let Some(state) = &mut self.window_state else {
            return Ok(GapCheck::RetryLater);
        };
        let scan = GapScan {
            shard: self.ctx.shard,
            log: self.log,
            shards: self.ctx.shards,
            poll: update.poll,
            observation: &update.observation,
            window: &state.window,
            ledger,
            state: &mut state.gap_scan,
        };
        scan.check_next(positions).await
    }

    /// Reruns acked messages whose commits the database has lost: hands them to the workers, and waits until they are
    /// acked again.
    ///
    /// We check the [gap](Ledger::gap) batch by batch. `lost` is what the current batch found, and `end` is the end of
    /// the whole gap.
    ///
    /// Returns when to check the next batch. Returns `None`, and runs nothing, if the checkpoint write loses its
    /// compare-and-swap.
    pub(super) async fn reprocess(
        &mut self,
        update: &UpdateContext<'_, 's>,
        ledger: &mut Ledger,
        before: &Checkpoint,
        mut lost: LostMessages,
        end: u64,
    ) -> Result<Option<GapResume>, Failure> {
        let (ctx, observation, partition) = (self.ctx, &update.observation, Arc::clone(&self.name));
        let (group, next) = (ctx.shard.store.group(), ledger.row().next);
        let since = humantime::format_rfc3339_seconds(ledger.row().complete_at).to_string();
        if ctx.shard.mode == Checkpointing::StopAtLoss {
            let text = format!(
                "the database has lost commits of the group {group}: up to {} messages of {partition} from position {next}, \
                 delivered after {since}; run with `Checkpointing::On` to process them again, or reset the checkpoints to \
                 leave them out. Without a restore or a failover, they may have records under another source of ids",
                end - next
            );
            return Err(Failure::Loss(Error::new(ErrorKind::Store, text)));
        }
        // These messages are about to get records under the ids that we derive. After a failover, some may have them
        // already. A process that derives ids differently would not find those records, and would run the messages yet
        // again. Store an anchor, so that such a process can see that its ids differ from ours.
        if ledger.row().anchor.is_none() {
            ledger.on_anchors_seen(lost.seen.first().copied().as_slice());
        }
        if observation.progress.is_over {
            tracing::warn!(
                code = "commits_lost_deferred",
                %group, %partition, since,
                help = "Keep a consumer of this group running; it reprocesses them automatically. Check whether the \
                        database was restored or failed over after the time in `since`, and if so, follow \
                        docs/src/restore.md.",
                "the database lost recent commits; those messages' effects are missing until this partition's next \
                 consumer reprocesses them"
            );
            return Ok(Some(GapResume::OnNextPoll));
        }
        let is_suspect = ledger.on_reread_started();
        // An operator who does not want lost messages to run again can delete the checkpoints, and may have done so
        // since we read ours. Write the checkpoint before rerunning anything. If it was deleted, the compare-and-swap
        // fails and we run nothing.
        let is_written = self.write(update, ledger, before, ctx.seal.ticket()).await?;
        if !is_written {
            return Ok(None);
        }
        ctx.gate.partitions.lock().close(&partition);
        ctx.shard.counts.reread(group, lost.messages.len() as u64);
        tracing::warn!(
            code = "commits_lost",
            %group, %partition, position = next, messages = lost.messages.len(), since,
            help = "Check whether the database was restored or failed over after `since`. If so, only effects outside \
                    the database repeat; follow docs/src/restore.md. If not, check whether a deployment changed how \
                    message ids are derived. Database effects then repeat too; see \
                    docs/src/runbooks/repeated-effect.md.",
            "the database appears to have lost commits (restore or failover); reprocessing the affected messages, \
             which can repeat effects"
        );
        for fetched in &mut lost.messages {
            fetched.message.headers.push(Message::REREAD_HEADER, "true");
            fetched.is_suspect = is_suspect;
            fetched.is_out_of_order = observation.admitted_until > end;
        }
        let (senders, acks): (Vec<_>, Vec<_>) = lost.messages.iter().map(|_| oneshot::channel()).unzip();
        ctx.send_event(CheckpointerEvent::LostMessages(
            lost.messages.into_iter().zip(senders).collect(),
        ));
        let acks = join_all(acks).await;
        if acks.iter().any(Result::is_err) {
            return Ok(Some(GapResume::OnNextPoll));
        }
        ledger.on_gap_finished(lost.end, &lost.seen);
        Ok(Some(GapResume::Immediately))
    }
}
