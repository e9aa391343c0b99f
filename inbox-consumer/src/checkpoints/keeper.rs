//! [`Keeper`]: the task that keeps the checkpoints of one shard, and answers its gate.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::{CheckpointTable, meter};
use inbox_core::{Error, ErrorKind, Result};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::partition::{Databases, Outcome, Partition};
use super::replay::{Past, Replays};
use super::resharding::Resharding;
use super::round::Round;
use super::seal::Seal;
use super::servers::{Failure, Reader};
use super::setup::Setup;
use super::witnesses::Witnesses;
use super::{Answers, News, Question, notes, survey};
use crate::outage::ends_run;
use crate::standby::Role;

/// The time between two rounds.
const INTERVAL: Duration = Duration::from_secs(1);

/// The same if rounds are slow, for example with hundreds of partitions.
const LONGEST_INTERVAL: Duration = Duration::from_secs(5);

/// How long surveys may run between two rounds.
const SURVEY_TIME: Duration = Duration::from_millis(500);

/// The pause after a survey has failed, because a failure can take long.
const SURVEY_BACKOFF: Duration = Duration::from_secs(30);

/// How often the notes are tried beside other consumers. The first canary must be older than the first checkpoint.
const NOTE_ATTEMPTS: usize = 5;

/// A failed write is repeated at once this often, because it may have been the one that makes purges wait.
const WRITE_ATTEMPTS: u32 = 4;

/// Other consumers are not faster this many times in a row. So the database refuses the writes, which is an outage.
const LONG_CONTENTION: u32 = 60;

pub(super) struct Keeper {
    setup: Arc<Setup>,
    resharding: Arc<Resharding>,
    partitions: HashMap<Arc<str>, Partition>,
    /// The gate waits for the answers to these.
    questions: Vec<Question>,
    notes_due: Instant,
    seal: Seal,
    has_worked: bool,
    /// Since the last round that worked.
    has_warned: bool,
    /// Set while deliveries wait for a server.
    outage: Option<meter::Outage>,
    replays: Replays,
    survey_due: Instant,
    /// The number of rounds in a row in which a write has failed its comparison.
    contention: u32,
}

/// When the next round begins.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    AtOnce,
    AfterPause,
    Never,
}

impl Keeper {
    pub(super) fn new(setup: Arc<Setup>, resharding: Arc<Resharding>) -> Self {
        Self {
            setup,
            resharding,
            partitions: HashMap::new(),
            questions: Vec::new(),
            notes_due: Instant::now(),
            seal: Seal::default(),
            has_worked: false,
            has_warned: false,
            outage: None,
            replays: Replays::default(),
            survey_due: Instant::now(),
            contention: 0,
        }
    }

    /// Runs rounds until `closing`, and then a last one.
    pub(super) async fn run(
        mut self,
        mut questions: mpsc::UnboundedReceiver<Vec<Question>>,
        role: watch::Receiver<Result<Role>>,
        closing: CancellationToken,
    ) {
        if closing
            .run_until_cancelled(self.keep(&mut questions, role))
            .await
            .is_none()
        {
            return self.close().await;
        }
        self.setup.lanes.lock().is_off = true;
        self.setup.shards.give_up(self.setup.shard);
        self.setup.tell(News::Ready);
        if !self.questions.is_empty() {
            self.answer(Answers::default());
        }
        while let Some(Some(_)) = closing.run_until_cancelled(questions.recv()).await {
            self.answer(Answers::default());
        }
    }

    /// Returns if there can be no checkpoints.
    async fn keep(
        &mut self,
        questions: &mut mpsc::UnboundedReceiver<Vec<Question>>,
        mut role: watch::Receiver<Result<Role>>,
    ) {
        let mut is_ready = false;
        loop {
            let began = Instant::now();
            let is_active = matches!(*role.borrow_and_update(), Ok(Role::Active));
            let next = if is_active || !self.questions.is_empty() {
                match self.round().await {
                    Ok(next) => next,
                    Err(failure) => self.fail(failure).await,
                }
            } else {
                self.partitions.values_mut().for_each(Partition::look_away);
                self.setup.lanes.lock().open.clear();
                Next::AfterPause
            };
            if is_active && next == Next::AfterPause && !mem::replace(&mut is_ready, true) {
                self.setup.tell(News::Ready);
            }
            let pause = match next {
                Next::Never => return,
                Next::AtOnce => {
                    tokio::task::yield_now().await;
                    continue;
                }
                Next::AfterPause if self.setup.log.is_none() => notes::interval(None),
                Next::AfterPause => (10 * began.elapsed()).clamp(INTERVAL, LONGEST_INTERVAL),
            };
            let due = Instant::now() + pause;
            if let Err(failure) = self.survey(|| !questions.is_empty()).await {
                if self.fail(failure).await == Next::Never {
                    return;
                }
            }
            tokio::select! {
                Some(asked) = questions.recv() => self.questions = asked,
                Ok(()) = role.changed(), if !is_active => {}
                () = sleep_until(due) => {}
            }
        }
    }

    /// Brings each checkpoint up to date, or one step closer to that. Answers the gate if no gap remains.
    async fn round(&mut self) -> Result<Next, Failure> {
        let setup = Arc::clone(&self.setup);
        if Instant::now() >= self.notes_due {
            self.update_notes().await?;
        }
        self.has_worked = true;
        let Some(log) = &setup.log else {
            return Ok(Next::AfterPause);
        };

        // In this order. A commit that was acknowledged before the last look is in the database of the first, or lost.
        let table = if self.questions.is_empty() {
            setup.table().await?
        } else {
            self.seal.verified_table(&setup).await?
        };
        self.seal.expect_commits();
        for (name, passed) in mem::take(&mut setup.lanes.lock().passed) {
            self.partitions.entry(name).or_default().note_passed(passed);
        }
        let all = log.progress().await?;

        let (mut round, stored) = (Round::default(), table.checkpoints()?);
        let mut databases = Databases {
            table,
            seal: &mut self.seal,
            witnesses: Witnesses::new(&setup),
        };
        for progress in &all {
            let name = &progress.partition;
            let asked = self
                .questions
                .iter()
                .filter(|question| question.position.partition == *name);
            let asked: Vec<&Question> = asked.collect();
            let partition = self.partitions.entry(Arc::clone(name)).or_default();
            if let Some(sharding) = self.resharding.ready(&setup, &stored, name) {
                partition.sharding = sharding;
            } else {
                partition.look_away();
                round.unprepared.extend((!progress.is_over).then(|| Arc::clone(name)));
                continue;
            }
            let outcome = partition.update(&setup, log, &mut databases, progress, &asked);
            match outcome.await {
                Ok(outcome) => {
                    if let Outcome::Settled(checkpoint) = &outcome {
                        partition.plan_survey(checkpoint, progress.floor);
                    }
                    round.add(progress, outcome);
                }
                // A partition without a leader must not hold the others up.
                Err(failure @ (Failure::Log(_) | Failure::Shard(_))) if asked.is_empty() => {
                    round.failure = Some(failure);
                }
                Err(failure) => return Err(failure),
            }
        }
        if !round.unprepared.is_empty() {
            match self.resharding.prepare(&setup, log, &round.unprepared).await {
                Ok(()) => round.is_behind = true,
                Err(failure) => round.failure = Some(failure),
            }
        }
        let table = databases.table;
        self.conclude(round, log, &table).await
    }

    /// Answers the gate, unless the round has left something that its deliveries have to wait for.
    async fn conclude(&mut self, mut round: Round, log: &Reader, table: &CheckpointTable<'_>) -> Result<Next, Failure> {
        self.contention = if round.is_contended {
            self.contention.saturating_add(1)
        } else {
            0
        };
        if round.is_behind || (1..WRITE_ATTEMPTS).contains(&self.contention) {
            return Ok(Next::AtOnce);
        }
        if self.contention >= LONG_CONTENTION {
            let text = "no checkpoint can be written, because the database changes each time; connect to one primary, or set \
                        `Checkpointing::Off`";
            round.failure = Some(Error::new(ErrorKind::Conflict, text).into());
        }
        if !self.questions.iter().any(|question| round.holds_back(question)) {
            let answers = (self.replays).decide(
                &self.setup,
                &self.resharding,
                log,
                table,
                &mut round.settled,
                &self.questions,
            );
            if let Some(answers) = answers.await? {
                self.setup.lanes.lock().open = round.settled.into_iter().collect();
                if !self.questions.is_empty() {
                    self.answer(answers);
                }
            }
        }
        self.has_warned &= round.failure.is_some();
        round.failure.map_or(Ok(Next::AfterPause), Err)
    }

    async fn update_notes(&mut self) -> Result<(), Failure> {
        let setup = &*self.setup;
        for _ in 0..NOTE_ATTEMPTS {
            if notes::update(setup, &mut setup.table().await?).await? {
                break;
            }
        }
        if setup.log.is_some() {
            // This keeps the seal of an idle group from being purged.
            self.seal.expect_commits();
            self.seal.after_commits(setup, &setup.table().await?).await?;
        }
        self.notes_due = Instant::now() + notes::interval(setup.own().retention);
        Ok(())
    }

    /// Runs the surveys for a while, unless deliveries wait.
    async fn survey(&mut self, is_asked: impl Fn() -> bool) -> Result<(), Failure> {
        let (setup, began) = (&*self.setup, Instant::now());
        let is_due = began >= self.survey_due && self.questions.is_empty();
        let Some(log) = setup.log.as_ref().filter(|_| is_due) else {
            return Ok(());
        };
        let surveys = self.partitions.values_mut().filter_map(|one| one.survey.as_mut());
        let may_go_on = || began.elapsed() < SURVEY_TIME && !is_asked();
        match survey::take_turns(setup, log, surveys.collect(), may_go_on).await {
            Err(Failure::Store(error) | Failure::Log(error)) => {
                let (group, error) = (setup.store.group(), format!("{error:#}"));
                tracing::warn!(%group, error, "cannot survey older messages, so purges wait; trying again");
                self.survey_due = Instant::now() + SURVEY_BACKOFF;
                Ok(())
            }
            result => result,
        }
    }

    fn answer(&mut self, answers: Answers) {
        self.questions.clear();
        self.outage = None;
        self.setup.tell(News::Answers(answers));
    }

    async fn fail(&mut self, failure: Failure) -> Next {
        let error = match failure {
            Failure::Loss(error) => {
                self.setup.tell(News::Stop(error));
                return std::future::pending().await;
            }
            Failure::Store(error) if ends_run(&error, self.has_worked) => return self.give_up(&error),
            Failure::NoLog(error) => {
                self.abandon_checkpoints().await;
                return self.give_up(&error);
            }
            Failure::Store(error) | Failure::Shard(error) => {
                self.outage = (!self.questions.is_empty()).then(|| self.setup.own().health.report(&error));
                error
            }
            Failure::Log(error) if self.questions.is_empty() => error,
            Failure::Log(error) => {
                if self.may_pass_without_log().await.unwrap_or(false) {
                    self.answer(Answers::default());
                } else {
                    self.outage = Some(meter::broker_outage(self.setup.store.group()));
                }
                error
            }
        };
        if self.setup.log.is_some() && !mem::replace(&mut self.has_warned, true) {
            let (group, error) = (self.setup.store.group(), format!("{error:#}"));
            tracing::warn!(%group, error, "cannot update the checkpoints; trying again");
        }
        Next::AfterPause
    }

    fn give_up(&mut self, error: &Error) -> Next {
        self.outage = None;
        if self.setup.log.is_some() {
            tracing::warn!(
                group = %self.setup.store.group(),
                error = format!("{error:#}"),
                "working without checkpoints until the next start: lost commits go unnoticed, and a replay repeats the \
                 messages whose records are purged"
            );
        }
        Next::Never
    }

    /// Returns whether no checkpoint has passed the position of a waiting delivery, whichever log it is from. Then notes them
    /// as unsurveyed, because their checkpoints may be closed, and purges must spare their records until the broker has their acks.
    async fn may_pass_without_log(&self) -> Result<bool> {
        let (mut table, Some(log)) = (self.setup.table().await?, &self.setup.log) else {
            return Ok(true);
        };
        let stored = table.checkpoints()?;
        // Otherwise, another shard's checkpoint may have passed it.
        let is_ready = |Question { position, .. }: &Question| {
            let has_heard_witnesses = self
                .partitions
                .get(&position.partition)
                .is_some_and(Partition::has_track);
            self.resharding
                .ready(&self.setup, &stored, &position.partition)
                .is_some()
                && (has_heard_witnesses || !self.setup.shards.are_unversioned())
        };
        if !self.questions.iter().all(is_ready) {
            return Ok(false);
        }
        for mut checkpoint in stored {
            let is_its = |question: &&Question| *question.position.partition == *checkpoint.partition;
            let asked: Vec<&Question> = self.questions.iter().filter(is_its).collect();
            // Behind a released one, any message may have lost its record.
            let is_new = |one: &&Question| !checkpoint.is_released && one.past(&checkpoint, &*log.log) == Past::New;
            if !asked.iter().all(is_new) {
                return Ok(false);
            }
            if checkpoint.subscription == log.subscription {
                for position in asked.iter().map(|question| question.position.position) {
                    checkpoint.add_unsurveyed(position..position + 1, table.now());
                    checkpoint.written_at = table.now();
                }
                if !table.write(&checkpoint).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Keeps purges from waiting for checkpoints that this consumer cannot continue.
    async fn abandon_checkpoints(&self) {
        let (Ok(mut table), Some(log)) = (self.setup.table().await, &self.setup.log) else {
            return;
        };
        for mut checkpoint in table.checkpoints().unwrap_or_default() {
            if checkpoint.subscription == log.subscription && self.partitions.contains_key(&*checkpoint.partition) {
                (checkpoint.is_open, checkpoint.unsurveyed) = (false, None);
                let _ = table.write(&checkpoint).await;
            }
        }
    }

    async fn close(&mut self) {
        if !self.has_worked || !self.setup.own().health.is_available() {
            return;
        }
        self.questions.clear();
        self.notes_due = Instant::now() + notes::interval(None);
        // Otherwise, a short job would never get on with it.
        let _ = timeout(SURVEY_TIME, self.survey(|| false)).await;
        let closed = async {
            while self.round().await? == Next::AtOnce {
                tokio::task::yield_now().await;
            }
            Ok::<_, Failure>(notes::leave(&self.setup, &mut self.setup.table().await?).await?)
        };
        if let Err(failure) = closed.await {
            tracing::debug!(
                ?failure,
                "cannot close the checkpoints; the next consumer checks the last messages"
            );
        }
    }
}
