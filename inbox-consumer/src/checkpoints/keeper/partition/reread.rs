//! Checks the next part of a gap, and gives its lost messages to the workers.

use std::ops::Range;
use std::sync::Arc;

use futures_util::future::join_all;
use inbox_core::{Checkpoint, Error, ErrorKind, Message};
use tokio::sync::oneshot;

use super::{Partition, Rest, Visit};
use crate::checkpoints::gate::News;
use crate::checkpoints::ledger::Ledger;
use crate::checkpoints::scan::{Gap, GapCheck, Lost};
use crate::checkpoints::servers::Failure;
use crate::engine::options::Checkpointing;

impl<'s> Partition<'_, 's> {
    pub(super) async fn check_gap(
        &mut self,
        visit: &Visit<'_, 's>,
        ledger: &mut Ledger,
        positions: Range<u64>,
    ) -> Result<GapCheck, Failure> {
        let Some(watch) = &mut self.watch else {
            return Ok(GapCheck::Later);
        };
        let gap = Gap {
            site: self.crew.site,
            log: self.log,
            shards: self.crew.shards,
            round: visit.round,
            look: &visit.look,
            track: &watch.track,
            ledger,
            memory: &mut watch.gap,
        };
        gap.check_next(positions).await
    }

    /// Processes lost messages of a gap that ends at `end`. Returns `None` if somebody else has changed the checkpoint first.
    pub(super) async fn process_again(
        &mut self,
        visit: &Visit<'_, 's>,
        ledger: &mut Ledger,
        before: &Checkpoint,
        mut lost: Lost,
        end: u64,
    ) -> Result<Option<Rest>, Failure> {
        let (crew, look, partition) = (self.crew, &visit.look, Arc::clone(&self.name));
        let (group, next) = (crew.site.store.group(), ledger.row().next);
        let since = humantime::format_rfc3339_seconds(ledger.row().complete_at).to_string();
        if crew.site.mode == Checkpointing::StopAtLoss {
            let text = format!(
                "the database has lost commits of the group {group}: up to {} messages of {partition} from position {next}, \
                 delivered after {since}; run with `Checkpointing::On` to process them again, or reset the checkpoints to \
                 leave them out. Without a restore or a failover, they may have records under another source of ids",
                end - next
            );
            return Err(Failure::Loss(Error::new(ErrorKind::Store, text)));
        }
        // The gap is about to get records under this process's ids, or already has some after a failover. Without an
        // anchor, a process with another id source would treat those messages as lost.
        if ledger.row().anchor.is_none() {
            ledger.anchored(lost.seen.first().copied().as_slice());
        }
        if look.progress.is_over {
            tracing::warn!(%group, %partition, since, "the database has lost commits; the next consumer processes them again");
            return Ok(Some(Rest::Later));
        }
        let is_suspect = ledger.reread_began();
        // This fails after a reset.
        let is_written = self.write(visit, ledger, before, crew.seal.ticket()).await?;
        if !is_written {
            return Ok(None);
        }
        crew.post.lanes.lock().close(&partition);
        crew.site.counts.reread(group, lost.messages.len() as u64);
        tracing::warn!(
            %group, %partition, position = next, messages = lost.messages.len(), since,
            "the database has lost commits, as in a restore or a failover; processing these messages again. If there \
             was neither, they may have records under another source of ids, and this repeats their effects"
        );
        for fetched in &mut lost.messages {
            fetched.message.headers.push(Message::REREAD_HEADER, "true");
            fetched.is_suspect = is_suspect;
            fetched.is_out_of_order = look.passed_until > end;
        }
        let (senders, acks): (Vec<_>, Vec<_>) = lost.messages.iter().map(|_| oneshot::channel()).unzip();
        crew.tell(News::Lost(lost.messages.into_iter().zip(senders).collect()));
        let acks = join_all(acks).await;
        if acks.iter().any(Result::is_err) {
            return Ok(Some(Rest::Later));
        }
        ledger.gap_finished(lost.end, &lost.seen);
        Ok(Some(Rest::AtOnce))
    }
}
