//! Checks a gap: positions that the broker counts as acknowledged, and that no checkpoint accounts for.
//!
//! After a crash, all their messages have records. After a restore or a failover, some have none.

use std::time::Duration;

use futures_util::future::join_all;
use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, Error, ErrorKind, Message};
use tokio::sync::oneshot;

use super::hidden_gap::records_needed_since;
use super::look::Look;
use super::replay::is_finished;
use super::servers::{Failure, Reader, last_anchor};
use super::setup::Setup;
use super::shards::Placed;
use super::track::finish;
use super::witnesses::Witnesses;
use super::{Checkpointing, News, notes};
use crate::broker::Fetched;

/// A consumer that has written a checkpoint within this time may still account for the gap.
const LIVE: Duration = Duration::from_secs(3);

/// After this many unfinished tries, a lost message may be what crashes the process.
const TRUSTED_REREADS: u32 = 2;

const PURGED: &str = "records were deleted since, so messages without one may have been processed";
const MOVED: &str = "the subscription was moved, or its log, filter or shards have changed, so they may be left out on \
                     purpose or processed elsewhere; to process them, rewind it to this position";
const UNVERSIONED: &str = "other shards lack records of that time, so messages may have moved between shards. If none has since the \
                           backup, start with `Consumer::shard_version(0)`; then rewind the group to this position";

/// What the earlier steps in a partition have found.
#[derive(Default)]
pub(super) struct Findings {
    /// The position and the length of each report since the last write. After a failed write, the same is found again.
    pub(super) reported: Vec<(u64, u64)>,
    /// Whether there were enough deliveries for the rest of this track's gap.
    pub(super) has_counted: bool,
    /// Messages without a record below this position are part of a move that has a warning of its own.
    pub(super) moved_until: u64,
}

/// The result of [`Gap::check_next`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// The checkpoint has moved on, or somebody else has changed it.
    Moved,
    /// Nothing can be done before the next round.
    Later,
}

/// What has happened to the messages of an excerpt that have no record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// There are none.
    Finished,
    /// The database has lost their commits.
    Lost,
    /// Their records may have been deleted.
    Purged,
    /// They may have been left out on purpose.
    Moved,
    /// They, or messages of other shards, may have changed their shard.
    Unversioned,
    /// There are none, but another shard has to confirm that, and does not answer.
    Later,
}

pub(super) struct Gap<'g, 't> {
    pub(super) setup: &'g Setup,
    pub(super) log: &'g Reader,
    pub(super) table: &'g mut CheckpointTable<'t>,
    pub(super) witnesses: &'g mut Witnesses<'t>,
    pub(super) look: &'g Look<'g>,
    /// The gap begins at its `next`.
    pub(super) checkpoint: &'g mut Checkpoint,
    pub(super) end: u64,
    pub(super) findings: &'g mut Findings,
}

impl Gap<'_, '_> {
    /// Checks the first few hundred messages of the gap.
    pub(super) async fn check_next(mut self) -> Result<Step, Failure> {
        let Checkpoint { next, reread_from, .. } = *self.checkpoint;
        if let Some(known) = self.checkpoint.finished.around(next) {
            self.checkpoint.next = known.end.min(self.end);
            return Ok(Step::Moved);
        }
        // Each excerpt is on one side of this position.
        let end = if next < reread_from {
            self.end.min(reread_from)
        } else {
            self.end
        };
        let excerpt = self.log.read(&self.checkpoint.partition, next..end).await?;
        let has_deleted = excerpt.deleted > 0 && next >= reread_from;
        if has_deleted && self.look.now < self.checkpoint.written_at + LIVE {
            return Ok(Step::Later);
        }
        if has_deleted {
            self.report(next, excerpt.deleted, "the broker has deleted them");
        }
        let anchor = last_anchor(&excerpt);
        let (own, foreign) = self.unfinished(excerpt.messages);
        let lost = self.setup.shards.without_record(self.table, own).await?;
        let mut first = lost.first().map(|first| first.receipt);
        let reason = match self.judge(first, foreign).await? {
            Verdict::Later => return Ok(Step::Later),
            Verdict::Finished => {
                finish(self.checkpoint, excerpt.end, anchor);
                return Ok(Step::Moved);
            }
            Verdict::Lost => {
                if !self.process_again(lost).await? {
                    return Ok(Step::Later);
                }
                finish(self.checkpoint, excerpt.end, anchor);
                return Ok(Step::Moved);
            }
            Verdict::Purged => PURGED,
            Verdict::Unversioned => {
                first = Some(next);
                UNVERSIONED
            }
            Verdict::Moved => {
                self.checkpoint.reread_from = reread_from.max(end);
                MOVED
            }
        };
        // A move can pass the end of the log, so only a message shows that the positions before it will get none.
        let Some(after_last) = anchor.map(|last| last.position + 1) else {
            self.checkpoint.next = excerpt.end;
            return Ok(Step::Moved);
        };
        // Messages of other shards may be left out too, and only a survey looks at their records.
        let recorded_until = first.unwrap_or(after_last);
        let covered_until = if self.setup.shards.are_several() {
            next
        } else {
            recorded_until
        };
        finish(self.checkpoint, covered_until, anchor);
        if let Some(first) = first.filter(|first| *first >= self.findings.moved_until) {
            self.report(first, end - first, reason);
        }
        self.checkpoint.next = if first.is_some() { end } else { after_last };
        (self.checkpoint).add_unsurveyed(covered_until..self.checkpoint.next, self.checkpoint.complete_at);
        Ok(Step::Moved)
    }

    /// Explains the next excerpt, given the position of its first message without a record.
    async fn judge(&mut self, first: Option<u64>, foreign: Vec<Placed>) -> Result<Verdict, Failure> {
        let Checkpoint { next, reread_from, .. } = *self.checkpoint;
        let since = records_needed_since(self.checkpoint);
        Ok(match first {
            _ if next < reread_from => Verdict::Moved,
            Some(_) if !notes::records_are_whole(self.setup.own(), self.table, since).await? => Verdict::Purged,
            Some(first) if self.was_moved_after(first).await? => Verdict::Moved,
            _ => self.ask_other_shards(first.is_some(), foreign).await?,
        })
    }

    async fn ask_other_shards(&mut self, misses: bool, foreign: Vec<Placed>) -> Result<Verdict, Failure> {
        let is_explained = (self.witnesses).explain_gap(self.log, self.look, self.checkpoint, foreign, misses);
        match is_explained.await {
            Ok(true) if misses => Ok(Verdict::Lost),
            Ok(true) => Ok(Verdict::Finished),
            Ok(false) => Ok(Verdict::Unversioned),
            // Newer messages have to wait only for lost ones.
            Err(failure) if misses => Err(failure),
            Err(_) => Ok(Verdict::Later),
        }
    }

    /// Returns whether the subscription has had too few deliveries for the messages from a position on. Then it was moved
    /// while no consumer with checkpoints was looking. If it has had enough, redeliveries may have made up the number.
    async fn was_moved_after(&mut self, first: u64) -> Result<bool, Failure> {
        let (partition, end) = (&self.checkpoint.partition, self.look.progress.delivered_until);
        let Some(mut deliveries) = self.look.progress.deliveries.filter(|_| !self.findings.has_counted) else {
            return Ok(false);
        };
        let mut from = first;
        // Not every position has a message.
        while end.saturating_sub(from) > deliveries {
            let excerpt = self.log.read(partition, from..end).await?;
            let Some(left) = deliveries.checked_sub(excerpt.messages.len() as u64) else {
                return Ok(true);
            };
            (from, deliveries) = (excerpt.end, left);
        }
        self.findings.has_counted = true;
        tracing::warn!(
            group = %self.setup.store.group(), partition, position = first,
            "acknowledged messages have no record, and nothing shows that the subscription was moved, so they count as lost. \
             If you have moved it past them on purpose, run `inbox checkpoints reset` for this group to leave the rest out"
        );
        Ok(false)
    }

    /// Returns the messages that the checkpoint does not cover: those of this shard, and the others.
    fn unfinished(&self, mut messages: Vec<Fetched<u64>>) -> (Vec<Placed>, Vec<Placed>) {
        let Setup { shards, shard, .. } = self.setup;
        messages.retain(|fetched| !is_finished(self.checkpoint, &*self.log.log, fetched));
        shards.place(messages).into_iter().partition(|one| one.shard == *shard)
    }

    /// Gives lost messages to the workers, and returns whether all were acknowledged.
    async fn process_again(&mut self, mut lost: Vec<Fetched<u64>>) -> Result<bool, Failure> {
        let (setup, count) = (self.setup, lost.len() as u64);
        let Checkpoint { partition, next, .. } = self.checkpoint.clone();
        let (group, since) = (setup.store.group(), self.since());
        if setup.mode == Checkpointing::StopAtLoss {
            let text = format!(
                "the database has lost commits of the group {group}: up to {} messages of {partition} from position {next}, \
                 delivered after {since}; run with `Checkpointing::On` to process them again, or reset the checkpoints to \
                 leave them out",
                self.end - next
            );
            return Err(Failure::Loss(Error::new(ErrorKind::Store, text)));
        }
        if self.look.progress.is_over {
            tracing::warn!(%group, partition, since, "the database has lost commits; the next consumer processes them again");
            return Ok(false);
        }
        // This fails after a reset, and tells the other consumers not to trust what they have seen.
        self.checkpoint.rereads = self.checkpoint.rereads.saturating_add(1);
        self.checkpoint.renew_generation();
        if !self.table.write(self.checkpoint).await? {
            return Ok(false);
        }
        setup.lanes.lock().open.remove(partition.as_str());
        setup.counts.reread(group, count);
        tracing::warn!(
            %group, partition, position = next, messages = count, since,
            "the database has lost commits, as in a restore or a failover; processing these messages again"
        );
        for fetched in &mut lost {
            fetched.message.headers.push(Message::REREAD_HEADER, "true");
            fetched.is_suspect = self.checkpoint.rereads > TRUSTED_REREADS;
            fetched.is_out_of_order = self.look.passed_until > self.end;
        }
        let (senders, acks): (Vec<_>, Vec<_>) = lost.iter().map(|_| oneshot::channel()).unzip();
        setup.tell(News::Lost(lost.into_iter().zip(senders).collect()));
        Ok(join_all(acks).await.iter().all(Result::is_ok))
    }

    /// Before the write, because a crash in between must not hide the gap.
    fn report(&mut self, position: u64, positions: u64, reason: &str) {
        if self.findings.reported.contains(&(position, positions)) {
            return;
        }
        self.findings.reported.push((position, positions));
        let (group, partition) = (self.setup.store.group(), &self.checkpoint.partition);
        self.setup.counts.unchecked(group, positions);
        tracing::error!(
            %group, partition, position, messages = positions, since = self.since(), reason,
            "cannot read up to {positions} acknowledged messages again; if the database was restored or has failed over, \
             their effects are missing, and their producers have to send them again"
        );
    }

    fn since(&self) -> String {
        humantime::format_rfc3339_seconds(self.checkpoint.complete_at).to_string()
    }
}
