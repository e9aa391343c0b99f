//! Begins a track: after a start, a rebalance, or any other break.

use std::mem;
use std::time::Duration;

use inbox_core::Checkpoint;
use inbox_core::operators::Sharding;
use tokio::time::{Instant, timeout};

use super::watch::Watch;
use super::{LogTurn, Outcome, Partition, Rest, Visit};
use crate::checkpoints::evidence::{has_other_id, recognize};
use crate::checkpoints::keeper::start::{FormerLogs, first_anchor, first_checkpoint};
use crate::checkpoints::keeper::turns::Reading;
use crate::checkpoints::ledger::{Kind, Ledger, Recognition, Start, Track, needs_log_end};
use crate::checkpoints::scan::GapMemory;
use crate::checkpoints::servers::Failure;

/// The first deliveries of a partition wait at most this long for the comparison of the ids with an anchor.
const TIME_FOR_IDS: Duration = Duration::from_secs(2);

impl<'s> Partition<'_, 's> {
    /// Begins a track, and opens the checkpoint, so that purges spare its gap.
    pub(super) async fn begin(&mut self, visit: &Visit<'_, 's>, sharding: Sharding) -> Result<Outcome, Failure> {
        let (Visit { round, look, .. }, log) = (visit, self.log);
        let open = visit.stored.filter(|row| row.is_open && look.kind == Kind::Owned);
        self.found_open = open.map(|row| row.written_at);
        let turn = LogTurn::wait(self.crew, visit.urgency, Reading::Anchors).await;
        if matches!(turn, LogTurn::None) {
            return Ok(Outcome::Behind);
        }
        let ledger = match visit.stored {
            Some(stored) => Ledger::new(stored.clone()),
            None => first_checkpoint(log, self.crew, round, look, sharding, self.has_had_checkpoint).await?,
        };
        // New deliveries need not wait for the log, which takes long with hundreds of partitions.
        if visit.is_asked_as_plain_owner(log) && !self.has_other_ids(ledger.row()).await {
            let start = self.start(visit, ledger.row()).await?;
            let mut quick = ledger.clone();
            visit.anchor_first_delivery(log, &mut quick).await;
            let track = quick.began(look, start);
            if quick.is_plain(look) && !track.was_released() && !visit.has_replays(log, quick.row()) {
                return self.open(visit, quick, track, None).await;
            }
        }
        let recognition = recognize(log, ledger.row(), &[], look.unacked()).await?;
        self.begin_in_log(visit, ledger, recognition).await
    }

    /// With other ids, no delivery may pass before the checkpoint shows them, or the next owner would take it for lost.
    /// The first anchor whose message is found answers that for all partitions.
    async fn has_other_ids(&self, row: &Checkpoint) -> bool {
        let Some(anchor) = row.anchor else { return false };
        let ask = || async { has_other_id(self.log, &self.name, anchor).await.ok_or(()) };
        // The time includes the wait for other partitions, which ask one after another.
        let answer = timeout(TIME_FOR_IDS, self.crew.has_other_ids.get_or_try_init(ask)).await;
        matches!(answer, Ok(Ok(true)))
    }

    /// Begins a track after the log was asked for the checkpoint's anchors.
    pub(super) async fn begin_in_log(
        &mut self,
        visit: &Visit<'_, 's>,
        mut ledger: Ledger,
        recognition: Recognition,
    ) -> Result<Outcome, Failure> {
        let (Visit { round, look, .. }, log) = (visit, self.log);
        let is_same_log = recognition == Recognition::Same;
        let mut former = FormerLogs::of(&log.subscription, round.stored(&self.name));
        let has_followed = former.follow_log(log, round, look, &mut ledger, recognition).await?;
        if !has_followed {
            return Ok(Outcome::Contended(None));
        }
        let mut start = self.start(visit, ledger.row()).await?;
        if needs_log_end(look, ledger.row()) {
            start.log_end = Some(log.end(&self.name).await?);
        }
        let track = ledger.began(look, start);
        if ledger.row().anchor.is_none() && look.progress.floor <= ledger.row().next {
            ledger.anchored(first_anchor(log, ledger.row()).await?.as_slice());
            // Otherwise, the round lacks the former log that was just found, and the delivery may be from that one.
            if is_same_log {
                visit.anchor_first_delivery(log, &mut ledger).await;
            }
        }
        let outcome = self.open(visit, ledger, track, Some(Instant::now())).await?;
        if !matches!(outcome, Outcome::Contended(_)) {
            former.clean_up(round).await?;
        }
        Ok(outcome)
    }

    async fn start(&self, visit: &Visit<'_, 's>, row: &Checkpoint) -> Result<Start, Failure> {
        Ok(Start {
            log_end: None,
            passed_elsewhere: visit.round.hearing.passed_until(&visit.look, row).await?,
            kept_since: visit.round.kept_since().await?,
        })
    }

    async fn open(
        &mut self,
        visit: &Visit<'_, 's>,
        mut ledger: Ledger,
        mut track: Track,
        recognized_at: Option<Instant>,
    ) -> Result<Outcome, Failure> {
        let before = ledger.row().clone();
        // Other shards may have begun earlier, and the track covers their messages too.
        track.observe(&visit.look, &before, mem::take(&mut self.sightings));
        ledger.acked(&visit.look, &mut track, visit.round.kept_since().await?);
        let is_written = self.write(visit, &mut ledger, &before, visit.round.commits).await?;
        if !is_written {
            return Ok(Outcome::Contended(None));
        }
        self.has_had_checkpoint = true;
        self.failed_over_track = None;
        self.found_open = None;
        self.watch = Some(Watch {
            track,
            recognized_at,
            has_had_anchor: false,
            gap: GapMemory::default(),
            survey: None,
        });
        Ok(self.conclude(visit, ledger, Rest::AtOnce))
    }
}
