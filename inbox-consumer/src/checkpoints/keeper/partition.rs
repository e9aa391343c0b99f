//! [`Partition`]: gathers the evidence for one partition, tells its ledger, and writes the result.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use inbox_core::for_consumers::heartbeat;
use inbox_core::operators::{Anchor, Sharding};
use inbox_core::{Checkpoint, Error, ErrorKind, Message};
use tokio::sync::{MutexGuard, Notify, oneshot};
use tokio::time::Instant;

use super::crew::Crew;
use super::start::{FormerLogs, first_anchor, first_checkpoint};
use crate::broker::{Fetched, LogProgress};
use crate::checkpointing::Checkpointing;
use crate::checkpoints::evidence::{Ticket, recognize};
use crate::checkpoints::gate::{News, Question};
use crate::checkpoints::ledger::{
    Change, Findings, Ledger, Look, Past, Recognition, Report, Start, Track, Unchecked, needs_log_end,
};
use crate::checkpoints::round::Round;
use crate::checkpoints::scan::{Gap, GapMemory, Step, Survey};
use crate::checkpoints::servers::{Failure, Reader};
use crate::sightings::Sighting;

/// How often the log is recognized without a reason.
const RECOGNITION: Duration = Duration::from_secs(10 * 60);

/// A member that was expelled from its group learns of that within this time.
const DISPLACEMENT: Duration = Duration::from_secs(60);

pub(super) enum Outcome {
    /// Deliveries may pass, if this checkpoint spares their records and does not cover them.
    Settled(Box<Checkpoint>),
    /// Somebody else has changed the stored checkpoint first. The same holds for the one that was read, if a track has opened it.
    Contended(Option<Box<Checkpoint>>),
    /// There is more to do at once.
    Behind,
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
    has_had_checkpoint: bool,
    /// The errors since the last write. After a failed write, the same are found again.
    reported: Vec<(u64, u64)>,
}

/// All that ends with a track.
struct Watch {
    track: Track,
    /// `None` if deliveries have passed before the log was asked. The checkpoint then stays as it is.
    recognized_at: Option<Instant>,
    gap: GapMemory,
    survey: Option<Survey>,
}

/// What the log has shown during a track.
struct LogState {
    recognition: Recognition,
    /// The message just before the floor, and the end of the log, if they were needed.
    #[allow(clippy::option_option, reason = "the log may have no message there")]
    before_floor: Option<Option<Anchor>>,
    end: Option<u64>,
}

impl Watch {
    fn is_due(&self) -> bool {
        self.recognized_at.is_none_or(|time| time.elapsed() >= RECOGNITION)
    }

    fn note(&mut self, found: &LogState, look: &Look<'_>, ledger: &mut Ledger) {
        ledger.recognized(look, found.recognition);
        match found.before_floor {
            _ if found.recognition != Recognition::Same => self.survey = None,
            // Lost messages have to be recognized by older anchors.
            Some(_) if ledger.gap(look, &self.track).is_some() => {}
            Some(Some(anchor)) => ledger.anchored(&[anchor]),
            Some(None) => ledger.floor_not_found(look),
            None => {}
        }
        if let Some(end) = found.end {
            ledger.log_ends_at(end);
        }
        // A stream that keeps only the last message of each subject would cause a warning in each round.
        if self.recognized_at.is_some() {
            ledger.take_reports();
        }
    }
}

/// One update.
struct Visit<'v, 's> {
    round: &'v Round<'s>,
    look: Look<'v>,
    urgency: Urgency<'v>,
    stored: Option<&'v Checkpoint>,
}

impl Visit<'_, '_> {
    const fn questions(&self) -> &[Question] {
        match self.urgency {
            Urgency::Asked(questions) => questions,
            Urgency::Until(_) => &[],
        }
    }
}

impl<'c, 's> Partition<'c, 's> {
    pub(super) const fn new(crew: &'c Crew<'s>, log: &'s Reader, name: Arc<str>) -> Self {
        Self {
            crew,
            log,
            name,
            sharding: None,
            watch: None,
            sightings: Vec::new(),
            displaced: None,
            has_had_checkpoint: false,
            reported: Vec::new(),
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
                progress,
            },
            urgency,
            stored,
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
                self.look_away();
                self.displaced = Some((progress.clone(), Instant::now()));
            }
            (Some(row), Some(watch)) if watch.track.continues(&visit.look, row) => {
                watch.track.observe(&visit.look, row, mem::take(&mut self.sightings));
                return self.carry_on(&visit, row).await;
            }
            _ => self.look_away(),
        }
        // A member that has lost its partition without knowing it gets nothing more, and must not disturb the next owner.
        let is_still = |(last, since): &(LogProgress, Instant)| last == progress && since.elapsed() < DISPLACEMENT;
        let has_work = !visit.questions().is_empty() || stored.is_some_and(|row| row.next < progress.floor);
        self.displaced = self.displaced.take().filter(|one| is_still(one) && !has_work);
        match sharding {
            _ if progress.is_over || self.displaced.is_some() => Ok(Outcome::Over),
            Some(sharding) => self.begin(&visit, sharding).await,
            None => {
                let others: Vec<_> = round.partitions().cloned().collect();
                crew.shards.prepare(crew.site, self.log, &self.name, &others).await?;
                Ok(Outcome::Behind)
            }
        }
    }

    /// Begins a track, and opens the checkpoint, so that purges spare its gap.
    async fn begin(&mut self, visit: &Visit<'_, 's>, sharding: Sharding) -> Result<Outcome, Failure> {
        let (Visit { round, look, .. }, log) = (visit, self.log);
        let Some(_turn) = self.log_turn(visit).await else {
            return Ok(Outcome::Behind);
        };
        let ledger = match visit.stored {
            Some(stored) => Ledger::new(stored.clone()),
            None => first_checkpoint(log, self.crew, round, look, sharding, self.has_had_checkpoint).await?,
        };
        // New deliveries need not wait for the log, which takes long with hundreds of partitions.
        let is_urgent = !visit.questions().is_empty() && look.progress.last_number.is_none();
        if is_urgent && FormerLogs::of(&log.subscription, round.stored(&self.name)).is_empty() {
            let (mut quick, start) = (ledger.clone(), self.start(visit, ledger.row()).await?);
            if quick.row().anchor.is_none() && look.progress.floor <= quick.row().next {
                quick.anchored(&[visit.questions()[0].anchor]);
            }
            let track = quick.began(look, start);
            if quick.is_plain(look) && !track.was_released() && !self.has_replays(visit, quick.row()) {
                return self.open(visit, quick, track, None).await;
            }
        }
        let recognition = recognize(log, ledger.row(), &[], look.unacked()).await?;
        self.begin_in_log(visit, ledger, recognition).await
    }

    /// The same after the log was asked for the checkpoint's anchors.
    async fn begin_in_log(
        &mut self,
        visit: &Visit<'_, 's>,
        mut ledger: Ledger,
        recognition: Recognition,
    ) -> Result<Outcome, Failure> {
        let (Visit { round, look, .. }, log) = (visit, self.log);
        let mut former = FormerLogs::of(&log.subscription, round.stored(&self.name));
        if !former.follow_log(log, round, look, &mut ledger, recognition).await? {
            return Ok(Outcome::Contended(None));
        }
        let mut start = self.start(visit, ledger.row()).await?;
        if needs_log_end(look, ledger.row()) {
            start.log_end = Some(log.end(&self.name).await?);
        }
        let track = ledger.began(look, start);
        if ledger.row().anchor.is_none() && look.progress.floor <= ledger.row().next {
            ledger.anchored(first_anchor(log, ledger.row()).await?.as_slice());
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
        if !self.write(visit, &mut ledger, &before, visit.round.commits).await? {
            return Ok(Outcome::Contended(None));
        }
        self.has_had_checkpoint = true;
        self.watch = Some(Watch {
            track,
            recognized_at,
            gap: GapMemory::default(),
            survey: None,
        });
        Ok(self.conclude(visit, ledger, true))
    }

    /// Continues a track.
    async fn carry_on(&mut self, visit: &Visit<'_, 's>, stored: &Checkpoint) -> Result<Outcome, Failure> {
        let (Visit { round, look, .. }, mut ledger) = (visit, Ledger::new(stored.clone()));
        let has_gap = (self.watch.iter()).any(|watch| ledger.gap(look, &watch.track).is_some());
        // An owner learns late that its log was replaced, and a scan would mix the anchors of both.
        let needs_anchors = has_gap || self.needs_anchors(visit, stored);
        let is_due = self.watch.iter().any(Watch::is_due);
        let turn = if needs_anchors {
            let Some(turn) = self.log_turn(visit).await else {
                return Ok(Outcome::Behind);
            };
            turn
        } else {
            is_due.then(|| self.crew.log_turn.try_lock().ok()).flatten()
        };
        let asks_log = needs_anchors || (is_due && turn.is_some());
        if asks_log {
            let found = self.ask_for_anchors(look, ledger.row()).await?;
            let former = FormerLogs::of(&self.log.subscription, round.stored(&self.name));
            match found.recognition {
                Recognition::Other { .. } => {
                    self.look_away();
                    return self.begin_in_log(visit, ledger, found.recognition).await;
                }
                Recognition::Empty if !former.shelve(round, &ledger, None).await? => {
                    return Ok(Outcome::Contended(None));
                }
                _ => self
                    .watch
                    .iter_mut()
                    .for_each(|watch| watch.note(&found, look, &mut ledger)),
            }
        }
        let Some(watch) = &mut self.watch else {
            return Ok(Outcome::Behind);
        };

        let (recognized, mut commits, mut may_go_on) = (ledger.row().clone(), round.commits, true);
        let nothing = Findings::default();
        let findings = watch.survey.as_mut().map_or(&nothing, Survey::findings);
        ledger.surveyed(findings, watch.track.watched_from(), look.now);
        if !findings.finished.is_empty() {
            commits = self.crew.seal.ticket();
        }
        ledger.acked(look, &mut watch.track, round.noted_kept_since());
        if let Some(positions) = ledger.gap(look, &watch.track) {
            let gap = Gap {
                site: self.crew.site,
                log: self.log,
                shards: self.crew.shards,
                round,
                look,
                track: &watch.track,
                ledger: &mut ledger,
                memory: &mut watch.gap,
            };
            let step = gap.check_next(positions).await?;
            drop(turn);
            may_go_on = match step {
                Step::Moved => true,
                Step::Later => false,
                Step::Lost { messages, end, seen } => {
                    let Some(is_done) = self.process_again(visit, &mut ledger, &recognized, messages).await? else {
                        return Ok(Outcome::Contended(None));
                    };
                    is_done.then(|| ledger.gap_finished(end, &seen)).is_some()
                }
            };
            commits = self.crew.seal.ticket();
            (self.watch.iter_mut()).for_each(|watch| ledger.acked(look, &mut watch.track, round.noted_kept_since()));
        }
        if !self.write(visit, &mut ledger, &recognized, commits).await? {
            return Ok(Outcome::Contended((!has_gap).then(|| Box::new(recognized))));
        }
        if let Some(watch) = self.watch.as_mut().filter(|_| asks_log) {
            watch.recognized_at = Some(Instant::now());
        }
        Ok(self.conclude(visit, ledger, may_go_on))
    }

    fn has_replays(&self, visit: &Visit<'_, 's>, row: &Checkpoint) -> bool {
        (visit.questions().iter()).any(|one| one.past(row, &*self.log.log) != Past::New)
    }

    /// Returns whether the log has to show its anchors before the checkpoint skips or covers more.
    fn needs_anchors(&self, visit: &Visit<'_, 's>, row: &Checkpoint) -> bool {
        let needs = |Watch { track, survey, .. }: &Watch| {
            let has_news = !track.anchors_to_check().is_empty() || row.next < visit.look.progress.floor;
            (track.is_shared(&visit.look) && has_news) || survey.as_ref().is_some_and(Survey::has_covered)
        };
        self.has_replays(visit, row)
            || self
                .watch
                .iter()
                .any(|watch| watch.recognized_at.is_none() || needs(watch))
    }

    async fn ask_for_anchors(&mut self, look: &Look<'_>, row: &Checkpoint) -> Result<LogState, Failure> {
        let (mut seen, mut before_floor, mut end) = (Vec::new(), None, None);
        if let Some(watch) = self.watch.as_mut().filter(|watch| watch.track.is_shared(look)) {
            // The floor also passes what a filter leaves out, or another process has got.
            let floor = look.progress.floor;
            if row.next.max(row.recognized_until()).max(watch.track.seen_until()) < floor {
                before_floor = Some(self.log.anchor_at(&self.name, floor - 1).await?);
            }
            seen.extend(watch.track.anchors_to_check());
            seen.extend(
                watch
                    .survey
                    .as_mut()
                    .and_then(|survey| survey.findings().anchors.last()),
            );
        }
        let recognition = recognize(self.log, row, &seen, look.unacked()).await?;
        let is_regular = self.watch.iter().any(Watch::is_due);
        if is_regular && row.unsurveyed.iter().any(|left| look.reach() < left.positions.end) {
            end = Some(self.log.end(&self.name).await?);
        }
        Ok(LogState {
            recognition,
            before_floor,
            end,
        })
    }

    /// Waits for the turn at the log, unless deliveries wait. Returns `None` if some have arrived meanwhile.
    async fn log_turn(&self, visit: &Visit<'_, 's>) -> Option<Option<MutexGuard<'c, ()>>> {
        let Urgency::Until(question) = visit.urgency else {
            return Some(None);
        };
        tokio::select! {
            biased;
            turn = self.crew.log_turn.lock() => Some(Some(turn)),
            () = question.notified() => None,
        }
    }

    /// Gives lost messages to the workers, and returns whether all were acknowledged. Returns `None` if somebody else has
    /// changed the checkpoint first.
    async fn process_again(
        &mut self,
        visit: &Visit<'_, 's>,
        ledger: &mut Ledger,
        before: &Checkpoint,
        mut lost: Vec<Fetched<u64>>,
    ) -> Result<Option<bool>, Failure> {
        let (crew, look, partition) = (self.crew, &visit.look, Arc::clone(&self.name));
        let (group, next) = (crew.site.store.group(), ledger.row().next);
        let end = (self.watch.iter().find_map(|watch| ledger.gap(look, &watch.track))).map_or(next, |gap| gap.end);
        let since = humantime::format_rfc3339_seconds(ledger.row().complete_at).to_string();
        if crew.site.mode == Checkpointing::StopAtLoss {
            let text = format!(
                "the database has lost commits of the group {group}: up to {} messages of {partition} from position {next}, \
                 delivered after {since}; run with `Checkpointing::On` to process them again, or reset the checkpoints to \
                 leave them out",
                end - next
            );
            return Err(Failure::Loss(Error::new(ErrorKind::Store, text)));
        }
        if look.progress.is_over {
            tracing::warn!(%group, %partition, since, "the database has lost commits; the next consumer processes them again");
            return Ok(Some(false));
        }
        let is_suspect = ledger.reread_began();
        // This fails after a reset.
        if !self.write(visit, ledger, before, crew.seal.ticket()).await? {
            return Ok(None);
        }
        crew.post.lanes.lock().close(&partition);
        crew.site.counts.reread(group, lost.len() as u64);
        tracing::warn!(
            %group, %partition, position = next, messages = lost.len(), since,
            "the database has lost commits, as in a restore or a failover; processing these messages again"
        );
        for fetched in &mut lost {
            fetched.message.headers.push(Message::REREAD_HEADER, "true");
            (fetched.is_suspect, fetched.is_out_of_order) = (is_suspect, look.passed_until > end);
        }
        let (senders, acks): (Vec<_>, Vec<_>) = lost.iter().map(|_| oneshot::channel()).unzip();
        crew.tell(News::Lost(lost.into_iter().zip(senders).collect()));
        Ok(Some(join_all(acks).await.iter().all(Result::is_ok)))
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
        let (site, mut changes) = (self.crew.site, Vec::<Change>::new());
        for report in ledger.take_reports() {
            match report {
                Report::Change(change) => changes.push(change),
                Report::Unchecked(unchecked) => self.report(unchecked),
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
            if !visit.round.write(ledger.row()).await? {
                return Ok(false);
            }
        }
        self.reported.clear();
        for change in changes {
            site.warn_of(change, ledger.row());
        }
        if let Some(Watch { track, survey, .. }) = &mut self.watch {
            track.written(ledger.row());
            survey.iter_mut().for_each(Survey::note_written);
        }
        Ok(true)
    }

    fn report(&mut self, unchecked: Unchecked) {
        let key = (unchecked.position, unchecked.positions);
        if !self.reported.contains(&key) {
            self.reported.push(key);
            self.crew.site.report_unchecked(&self.name, unchecked);
        }
    }

    /// Says what follows from a checkpoint that is written. A gap is continued at once if it `may_go_on`.
    fn conclude(&mut self, Visit { look, .. }: &Visit<'_, 's>, ledger: Ledger, may_go_on: bool) -> Outcome {
        let Some(watch) = &mut self.watch else {
            return Outcome::Behind;
        };
        if may_go_on && ledger.gap(look, &watch.track).is_some() {
            return Outcome::Behind;
        }
        if look.progress.is_over {
            self.look_away();
            return Outcome::Over;
        }
        if watch.recognized_at.is_some() {
            let end = watch.track.undecided_from(look);
            watch.survey = Survey::plan(watch.survey.take(), ledger.row(), end, self.crew.shards);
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
