//! [`Partition`]: gathers the evidence for one partition, tells its ledger, and writes the result.

mod begin;
mod reread;
mod watch;

use std::mem;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::Checkpoint;
use inbox_core::for_consumers::heartbeat;
use inbox_core::operators::Sharding;
use tokio::sync::{Notify, SemaphorePermit};
use tokio::time::Instant;

use self::watch::Watch;
use super::crew::Crew;
use super::start::{FormerLogs, is_needed_later, needs_first_anchor};
use super::turns::Reading;
use crate::broker::LogProgress;
use crate::checkpoints::evidence::Ticket;
use crate::checkpoints::gate::Question;
use crate::checkpoints::ledger::{
    Change, Findings, Former, IdChange, Kind, Ledger, Look, Past, Recognition, Report, Track,
};
use crate::checkpoints::round::Round;
use crate::checkpoints::scan::{GapCheck, Survey};
use crate::checkpoints::servers::{Failure, Reader};
use crate::engine::acks::sightings::Sighting;
use crate::engine::outage::LogInterval;

/// A long survey can find messages without a record in every round. Its first warning has the lowest position.
const UNPROCESSED_WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// A member that was expelled from its group learns of that within this time.
const DISPLACEMENT: Duration = Duration::from_secs(60);

/// A member that works on a gap writes its checkpoint at least this often.
const REPAIR_STEP: Duration = Duration::from_secs(20);

pub(super) enum Outcome {
    /// Deliveries may pass, if this checkpoint spares their records and does not cover them.
    Settled(Box<Checkpoint>),
    /// Somebody else has changed the stored checkpoint first. The same holds for the one that was read, if a track has opened it.
    Contended(Option<Box<Checkpoint>>),
    /// There is more to do at once.
    Behind,
    /// Another member works on the gap, and deliveries wait for that.
    Yielded,
    /// This consumer has lost the partition.
    Over,
}

#[derive(Clone, Copy)]
pub(super) enum Urgency<'u> {
    /// These deliveries wait.
    Asked(&'u [Question]),
    /// None does until this is notified.
    Until(&'u Notify),
}

pub(super) struct Partition<'c, 's> {
    crew: &'c Crew<'s>,
    log: &'s Reader,
    name: Arc<str>,
    sharding: Option<Sharding>,
    watch: Option<Watch>,
    /// The replies from before the current round.
    sightings: Vec<Sighting>,
    /// What the broker said when another owner took the checkpoint over.
    displaced: Option<(LogProgress, Instant)>,
    /// The end of the gap that it has taken over, and when.
    yielded_gap: Option<(u64, Instant)>,
    has_had_checkpoint: bool,
    /// The last track, if a failover ended it and no other track has begun since.
    failed_over_track: Option<Track>,
    /// The time of a former owner's open checkpoint, until a track has taken that over.
    found_open: Option<SystemTime>,
    /// The possible losses since the last write. After a failed write, the same are found again.
    reported: Vec<Report>,
    unprocessed_warnings: LogInterval,
}

/// When the rest of a gap is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rest {
    AtOnce,
    Later,
}

/// Whether an update may read the log.
enum LogTurn<'c> {
    Own {
        _guard: SemaphorePermit<'c>,
    },
    /// Deliveries wait, so it needs no turn.
    Urgent,
    None,
}

/// One update.
struct Visit<'v, 's> {
    round: &'v Round<'s>,
    look: Look<'v>,
    urgency: Urgency<'v>,
    stored: Option<&'v Checkpoint>,
    id_change: Option<IdChange>,
}

impl Visit<'_, '_> {
    const fn questions(&self) -> &[Question] {
        match self.urgency {
            Urgency::Asked(questions) => questions,
            Urgency::Until(_) => &[],
        }
    }

    /// Returns whether deliveries wait in a partition that only this process reads, and that has had no other log.
    fn is_asked_as_plain_owner(&self, log: &Reader) -> bool {
        let former = FormerLogs::of(&log.subscription, self.round.stored(&self.look.progress.partition));
        !self.questions().is_empty() && self.look.kind == Kind::Owned && former.is_empty()
    }

    /// Gives a checkpoint its [first anchor](needs_first_anchor) if deliveries wait, and it has no gap.
    async fn anchor_first_delivery(&self, log: &Reader, ledger: &mut Ledger) {
        let row = ledger.row();
        let is_needed = needs_first_anchor(self.look.kind, row) && self.look.progress.floor <= row.next;
        let Some(first) = self.questions().first().filter(|_| is_needed) else {
            return;
        };
        // Otherwise, the delivery may be from a former log.
        let anchor = if FormerLogs::of(&log.subscription, self.round.stored(&row.partition)).is_empty() {
            Some(first.anchor)
        } else {
            // A message that cannot be read must not hold up its partition.
            log.anchor_at(&row.partition, first.position()).await.ok().flatten()
        };
        ledger.anchored(anchor.as_slice());
    }

    fn has_replays(&self, log: &Reader, row: &Checkpoint) -> bool {
        self.questions().iter().any(|one| one.past(row, &*log.log) != Past::New)
    }
}

impl<'c> LogTurn<'c> {
    /// Gives up if deliveries arrive meanwhile.
    async fn wait(crew: &'c Crew<'_>, urgency: Urgency<'_>, reading: Reading) -> Self {
        let Urgency::Until(question) = urgency else {
            return Self::Urgent;
        };
        tokio::select! {
            biased;
            Some(guard) = crew.turns.wait(reading) => Self::Own { _guard: guard },
            () = question.notified() => Self::None,
        }
    }

    fn if_free(crew: &'c Crew<'_>) -> Self {
        crew.turns
            .if_free(Reading::Anchors)
            .map_or(Self::None, |guard| Self::Own { _guard: guard })
    }
}

impl<'c, 's> Partition<'c, 's> {
    pub(super) fn new(crew: &'c Crew<'s>, log: &'s Reader, name: Arc<str>) -> Self {
        Self {
            crew,
            log,
            name,
            sharding: None,
            watch: None,
            sightings: Vec::new(),
            displaced: None,
            yielded_gap: None,
            has_had_checkpoint: false,
            failed_over_track: None,
            found_open: None,
            reported: Vec::new(),
            unprocessed_warnings: LogInterval::default(),
        }
    }

    /// Notes that this consumer does not watch the database for a while.
    pub(super) fn look_away(&mut self) {
        self.watch = None;
        self.crew.post.lanes.lock().close(&self.name);
    }

    pub(super) fn survey(&mut self) -> Option<&mut Survey> {
        self.watch.as_mut()?.survey.as_mut()
    }

    /// Returns whether no other shard can have passed more than these checkpoints say.
    pub(super) fn has_heard_other_shards(&self, stored: &[Checkpoint]) -> bool {
        let Crew { site, shards, .. } = self.crew;
        shards.ready(site, stored, &self.name, self.sharding).is_some()
            && (self.watch.is_some() || !shards.must_be_heard())
    }

    /// Moves the checkpoint on. Call this as soon as the round has returned.
    pub(super) async fn update(&mut self, round: &Round<'s>, urgency: Urgency<'_>) -> Result<Outcome, Failure> {
        let crew = self.crew;
        self.sightings = crew.rounds.sightings(&self.name);
        let all = round.stored(&self.name);
        let stored = all.iter().find(|one| one.subscription == self.log.subscription);
        let Some(progress) = round.progress.get(&self.name) else {
            self.look_away();
            return Ok(Outcome::Over);
        };
        let mut visit = Visit {
            round,
            look: Look {
                now: round.now,
                ended_at: round.ended_at,
                silences: round.silences,
                process: crew.process,
                timeline: &round.timeline,
                passed_until: crew.post.lanes.lock().passed_until(&self.name),
                asked_until: 0,
                kind: Kind::of(progress),
                progress,
            },
            urgency,
            stored,
            id_change: IdChange::last(&self.log.subscription, all),
        };
        visit.look.asked_until = visit
            .questions()
            .iter()
            .map(|one| one.position() + 1)
            .max()
            .unwrap_or(0);

        let sharding = crew.shards.ready(crew.site, all, &self.name, self.sharding);
        self.sharding = sharding.or(self.sharding);
        // The next owner of the partition may have opened the checkpoint already, and must find it open.
        let is_own = |row: &&Checkpoint| sharding.is_some() && (!progress.is_over || row.tenure == progress.tenure);
        match (stored.filter(is_own), &mut self.watch) {
            (Some(row), Some(watch)) if watch.track.is_displaced(&visit.look, row) => {
                let gap = Ledger::new(row.clone()).gap(&visit.look, &watch.track);
                self.yielded_gap = gap.map(|gap| (gap.end, Instant::now()));
                self.look_away();
                self.displaced = Some((progress.clone(), Instant::now()));
            }
            (Some(row), Some(watch)) if watch.track.continues(&visit.look, row) => {
                watch.track.observe(&visit.look, row, mem::take(&mut self.sightings));
                return self.carry_on(&visit, row).await;
            }
            (_, Some(watch)) if watch.track.has_other_timeline(&visit.look) => {
                self.failed_over_track = self.watch.take().map(|watch| watch.track);
                self.look_away();
            }
            _ => self.look_away(),
        }
        if stored.is_some_and(|row| self.yields_to(row, &visit.look)) {
            return Ok(Outcome::Yielded);
        }
        self.yielded_gap = None;
        // A member that has lost its partition without knowing it gets nothing more, and must not disturb the next owner.
        let is_still = |(last, since): &(LogProgress, Instant)| last == progress && since.elapsed() < DISPLACEMENT;
        let has_work = !visit.questions().is_empty() || stored.is_some_and(|row| row.next < progress.floor);
        self.displaced = self.displaced.take().filter(|one| is_still(one) && !has_work);
        let is_unprotected = self.has_unprotected_commits(stored, &visit.look);
        // A short run must also close what a crash has left open, unless the next owner has written it.
        let is_orphaned = stored.is_some_and(|row| self.found_open == Some(row.written_at));
        // The others rule reruns out for as long as they do not know the ids of this process.
        let is_awaited = (visit.id_change.zip(stored)).is_some_and(|(change, row)| change.awaits(row, crew.process));
        match sharding {
            Some(sharding) if is_unprotected || is_orphaned || is_awaited => self.begin(&visit, sharding).await,
            _ if progress.is_over => Ok(Outcome::Over),
            _ if self.displaced.is_some() => {
                // This process may be the true owner. A closed lane would let another partition use up the prefetch.
                crew.post.lanes.lock().guard(&self.name);
                Ok(Outcome::Over)
            }
            Some(sharding) => self.begin(&visit, sharding).await,
            None => {
                let others: Vec<_> = round.partitions().cloned().collect();
                crew.shards.prepare(crew.site, self.log, &self.name, &others).await?;
                Ok(Outcome::Behind)
            }
        }
    }

    /// Returns whether the checkpoint needs an update after a failover, even if this process is giving up the partition.
    /// Its last commits may be on the new primary, whose older checkpoint may neither delay purges nor show its ids.
    fn has_unprotected_commits(&self, stored: Option<&Checkpoint>, look: &Look<'_>) -> bool {
        let Some(track) = &self.failed_over_track else {
            return false;
        };
        stored.is_none_or(|row| row.next < look.progress.floor && (!row.is_open || track.has_commits_after(look, row)))
    }

    /// During a gap, neither of two members fetches, so neither learns who the owner is. Each would interrupt the other's repair.
    fn yields_to(&self, row: &Checkpoint, look: &Look<'_>) -> bool {
        let is_other_at_work = row.is_open && look.now < row.written_at + REPAIR_STEP;
        let remains = |(end, since): (u64, Instant)| row.next < end && since.elapsed() < DISPLACEMENT;
        is_other_at_work && !look.progress.is_over && self.yielded_gap.is_some_and(remains)
    }

    /// Continues a track.
    async fn carry_on(&mut self, visit: &Visit<'_, 's>, stored: &Checkpoint) -> Result<Outcome, Failure> {
        let Visit { round, look, .. } = visit;
        let mut ledger = Ledger::new(stored.clone());
        let Some(watch) = &mut self.watch else {
            return Ok(Outcome::Behind);
        };
        let has_gap = ledger.gap(look, &watch.track).is_some();
        // An owner learns late that its log was replaced, and a scan would mix the anchors of both.
        let needs_anchors = has_gap || visit.has_replays(self.log, stored) || watch.needs_anchors(look, stored);
        let turn = if needs_anchors {
            let reading = if has_gap { Reading::Gap } else { Reading::Anchors };
            LogTurn::wait(self.crew, visit.urgency, reading).await
        } else if watch.is_due(look, stored) {
            LogTurn::if_free(self.crew)
        } else {
            LogTurn::None
        };
        let asks_log = !matches!(turn, LogTurn::None);
        if needs_anchors && !asks_log {
            return Ok(Outcome::Behind);
        }
        if asks_log {
            let found = watch.ask_for_anchors(self.log, look, ledger.row()).await?;
            if let Recognition::Other { .. } = found.recognition {
                self.look_away();
                return self.begin_in_log(visit, ledger, found.recognition).await;
            }
            if is_needed_later(self.log, look, ledger.row(), found.recognition).await? {
                let former = FormerLogs::of(&self.log.subscription, round.stored(&self.name));
                let is_shelved = former.shelve(round, look, &ledger, Former::Log, None).await?;
                if !is_shelved {
                    return Ok(Outcome::Contended(None));
                }
            }
            watch.note(&found, look, &mut ledger);
        }
        let mut watched_from = watch.track.watched_from();
        if let Some(change) = visit.id_change {
            ledger.ids_confirmed(look, change);
            // An earlier message without a record is no sign of another database.
            watched_from = watched_from.max(ledger.row().reread_from);
        }
        let recognized = ledger.row().clone();

        watch.survey.take_if(|survey| survey.is_stale(&recognized));
        let nothing = Findings::default();
        let findings = watch.survey.as_mut().map_or(&nothing, Survey::findings);
        let exclusive = watch.track.exclusive_positions(look, &recognized);
        ledger.surveyed(findings, watched_from, exclusive, look.now);
        let mut commits = if findings.finished.is_empty() {
            round.commits
        } else {
            self.crew.seal.ticket()
        };
        ledger.acked(look, &mut watch.track, round.noted_kept_since());

        if ledger.row().finished.is_empty() {
            visit.anchor_first_delivery(self.log, &mut ledger).await;
        }

        let mut rest = Some(Rest::AtOnce);
        if let Some(gap) = ledger.gap(look, &watch.track) {
            let step = self.check_gap(visit, &mut ledger, gap.clone()).await?;
            drop(turn);
            rest = match step {
                GapCheck::Moved => Some(Rest::AtOnce),
                GapCheck::Later => Some(Rest::Later),
                GapCheck::Lost(lost) => {
                    self.process_again(visit, &mut ledger, &recognized, lost, gap.end)
                        .await?
                }
            };
            commits = self.crew.seal.ticket();
            if let Some(watch) = self.watch.as_mut().filter(|_| rest.is_some()) {
                ledger.acked(look, &mut watch.track, round.noted_kept_since());
            }
        }
        let Some(rest) = rest else {
            return Ok(Outcome::Contended(None));
        };

        let is_written = self.write(visit, &mut ledger, &recognized, commits).await?;
        if !is_written {
            // On a slow database, most writes lose against those of other processes. The next one that wins must have findings.
            self.plan_survey(look, &recognized);
            let may_pass = !has_gap && !needs_first_anchor(look.kind, &recognized);
            return Ok(Outcome::Contended(may_pass.then(|| Box::new(recognized))));
        }
        if let Some(watch) = self.watch.as_mut().filter(|_| asks_log) {
            watch.recognized_at = Some(Instant::now());
        }
        Ok(self.conclude(visit, ledger, rest))
    }

    /// Writes the checkpoint if it has changed, and logs its reports. If it covers more than `before`, the seal gets a time
    /// after these `commits` first. Returns `false` if the write has failed its comparison.
    async fn write(
        &mut self,
        visit: &Visit<'_, 's>,
        ledger: &mut Ledger,
        before: &Checkpoint,
        commits: Ticket,
    ) -> Result<bool, Failure> {
        let site = self.crew.site;
        let (losses, changes): (Vec<_>, Vec<_>) =
            ledger.take_reports().into_iter().partition(|one| one.may_be_a_loss());
        for mut loss in losses {
            if let Some(change) = visit.id_change {
                change.explain(&mut loss);
            }
            let is_suppressed = matches!(loss, Report::Change(Change::Unprocessed { .. }))
                && !self.unprocessed_warnings.allows(UNPROCESSED_WARNING_INTERVAL);
            if !is_suppressed && !self.reported.contains(&loss) {
                self.reported.push(loss);
                site.report(loss, ledger.row());
            }
        }
        if ledger.has_more_commits_than(before) {
            ledger.sealed(visit.round.seal_after(commits).await?);
        }
        let heartbeat = heartbeat(visit.round.partitions().count());
        // The first write of a track also shows that the database is still the one that was read.
        if self.watch.is_none()
            || visit
                .stored
                .is_none_or(|stored| is_worth_writing(stored, ledger.row(), heartbeat))
        {
            ledger.stamped(visit.look.now);
            let is_written = visit.round.write(ledger.row()).await?;
            if !is_written {
                return Ok(false);
            }
        }
        self.reported.clear();
        for change in changes {
            site.report(change, ledger.row());
        }
        if let Some(Watch { track, survey, .. }) = &mut self.watch {
            track.written(ledger.row());
            if let Some(survey) = survey {
                survey.note_written();
            }
        }
        Ok(true)
    }

    fn plan_survey(&mut self, look: &Look<'_>, row: &Checkpoint) {
        if let Some(watch) = self.watch.as_mut().filter(|watch| watch.recognized_at.is_some()) {
            let end = watch.track.undecided_from(look);
            watch.survey = Survey::plan(watch.survey.take(), row, end, self.crew.shards);
        }
    }

    /// Says what follows from a checkpoint that is written.
    fn conclude(&mut self, Visit { look, .. }: &Visit<'_, 's>, ledger: Ledger, rest: Rest) -> Outcome {
        self.plan_survey(look, ledger.row());
        let Some(watch) = &mut self.watch else {
            return Outcome::Behind;
        };
        watch.has_had_anchor = ledger.row().anchor.is_some();
        if rest == Rest::AtOnce && ledger.gap(look, &watch.track).is_some() {
            return Outcome::Behind;
        }
        if look.progress.is_over {
            self.look_away();
            return Outcome::Over;
        }
        Outcome::Settled(Box::new(ledger.into_row()))
    }
}

/// An idle checkpoint is written now and then, so that purges do not wait for it.
fn is_worth_writing(stored: &Checkpoint, new: &Checkpoint, heartbeat: Duration) -> bool {
    let mut same_but_later = stored.clone();
    same_but_later.complete_at = new.complete_at;
    same_but_later != *new || new.complete_at >= stored.complete_at + heartbeat
}
