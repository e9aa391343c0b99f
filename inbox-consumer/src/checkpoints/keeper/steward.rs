//! The *steward* of a partition: decides when its checkpoint is updated, answers its questions, and surveys in between.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::{Checkpoint, Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::crew::{Crew, Trouble};
use super::partition::{Outcome, Partition, Urgency};
use super::rounds::{After, Care};
use super::start::{FormerLogs, needs_first_anchor};
use super::turns::Reading;
use crate::checkpoints::gate::{Answers, News, Question, Replay, Waiting, anchors_ahead};
use crate::checkpoints::ledger::{Kind, Ledger, Past, is_spared};
use crate::checkpoints::round::Round;
use crate::checkpoints::servers::{Failure, Reader};

/// How long surveys may run after a round.
const SURVEY_TIME: Duration = Duration::from_millis(500);

/// A survey usually gives way to deliveries and gaps. If it has had no turn for this long, it gets one, or purges would give up.
const SURVEY_STARVATION: Duration = Duration::from_secs(5);

/// The pause after a survey has failed, because a failure can take long.
const SURVEY_BACKOFF: Duration = Duration::from_secs(30);

/// A failed write is repeated at once this often, because it may have been the one that makes purges wait.
const WRITE_ATTEMPTS: u32 = 4;

/// Other consumers are not faster this many times in a row. So the database refuses the writes, which is an outage.
const LONG_CONTENTION: u32 = 60;

/// What the keeper tells a steward.
#[derive(Default)]
pub(super) struct Mailbox {
    /// The gate waits for the answers to these. Only a round after their arrival can give them.
    asked: Mutex<Option<(Arc<[Question]>, After)>>,
    question: Notify,
    tick: Notify,
}

impl Mailbox {
    pub(super) fn ask(&self, questions: Vec<Question>, arrival: After) {
        *self.asked.lock() = Some((questions.into(), arrival));
        self.question.notify_one();
    }

    /// Says that there is a new round.
    pub(super) fn wake(&self) {
        self.tick.notify_one();
    }

    pub(super) fn is_asked(&self) -> bool {
        self.asked.lock().is_some()
    }
}

/// When the next update begins.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    AtOnce,
    AfterPause,
}

struct Steward<'c, 's> {
    crew: &'c Crew<'s>,
    log: &'s Reader,
    name: Arc<str>,
    mailbox: Arc<Mailbox>,
    partition: Partition<'c, 's>,
    replay: Replay,
    /// Earlier rounds may lack its last write.
    updated: After,
    /// The number of updates in a row whose write has failed its comparison.
    contention: u32,
    /// Whether another log has had the partition's name, and may return.
    has_former_logs: bool,
    survey_due: Instant,
    /// When the survey has last had a whole turn, or no work.
    surveyed_at: Instant,
    trouble: Trouble,
}

/// Keeps a partition's checkpoint until `closing`, and then writes it a last time.
pub(super) fn run<'c>(
    crew: &'c Crew<'_>,
    name: Arc<str>,
    mailbox: Arc<Mailbox>,
    closing: &'c CancellationToken,
) -> impl Future<Output = Result<(), Failure>> + Send + 'c {
    let steward = crew.site.log.as_ref().map(|log| Steward {
        crew,
        log,
        partition: Partition::new(crew, log, Arc::clone(&name)),
        name,
        mailbox,
        replay: Replay::default(),
        updated: After::START,
        contention: 0,
        has_former_logs: false,
        survey_due: Instant::now(),
        surveyed_at: Instant::now(),
        trouble: Trouble::default(),
    });
    async move {
        let Some(mut steward) = steward else { return Ok(()) };
        tokio::select! {
            biased;
            () = closing.cancelled() => {}
            Err(failure) = steward.keep() => return Err(failure),
        }
        steward.close().await
    }
}

impl<'s> Steward<'_, 's> {
    /// Returns only with a failure that ends the keeper.
    async fn keep(&mut self) -> Result<(), Failure> {
        let (mailbox, mut next) = (Arc::clone(&self.mailbox), Next::AfterPause);
        loop {
            let began = Instant::now();
            next = match self.step(next).await {
                Ok(next) => next,
                Err(failure) => self.fail(failure).await?,
            };
            self.feed_survey(began.elapsed()).await?;
            if next == Next::AtOnce {
                tokio::task::yield_now().await;
                continue;
            }
            if self.crew.is_active() {
                self.crew.tell_ready();
            }
            let rest = async {
                if !mailbox.is_asked() {
                    self.survey().await?;
                    self.surveyed_at = Instant::now();
                }
                mailbox.tick.notified().await;
                Ok::<_, Failure>(())
            };
            tokio::select! {
                biased;
                () = mailbox.question.notified() => {}
                rested = rest => rested?,
            }
        }
    }

    /// Brings the checkpoint up to date, or one step closer to that. Answers the gate if no gap remains.
    async fn step(&mut self, previous: Next) -> Result<Next, Failure> {
        let (rounds, mailbox) = (&self.crew.rounds, Arc::clone(&self.mailbox));
        let asked = mailbox.asked.lock().clone();
        let round = match &asked {
            Some((_, arrival)) => rounds.get(self.updated.max(*arrival), Care::Sealed).await,
            None if !self.crew.is_active() => {
                self.partition.look_away();
                return Ok(Next::AfterPause);
            }
            None if previous == Next::AtOnce => rounds.get(self.updated, Care::Plain).await,
            None => match rounds.last(self.updated, Care::Plain) {
                Some(round) => round,
                None => return Ok(Next::AfterPause),
            },
        };
        self.updated = rounds.now();
        let (round, questions) = (round?, asked.as_ref().map(|(questions, _)| &**questions));
        let urgency = questions.map_or(Urgency::Until(&mailbox.question), Urgency::Asked);
        let outcome = self.partition.update(&round, urgency).await;
        self.updated = rounds.now();

        let outcome = outcome?;
        let is_contended = matches!(outcome, Outcome::Contended(_));
        self.contention = if is_contended {
            self.contention.saturating_add(1)
        } else {
            0
        };
        match outcome {
            Outcome::Behind => return Ok(Next::AtOnce),
            Outcome::Contended(_) if self.contention < WRITE_ATTEMPTS => return Ok(Next::AtOnce),
            Outcome::Settled(checkpoint) | Outcome::Contended(Some(checkpoint)) => {
                self.open(&round, *checkpoint, questions).await?;
            }
            // The partition has moved to another consumer, and the workers drop its deliveries.
            Outcome::Over if questions.is_some() => self.answer(Answers::default()),
            Outcome::Over | Outcome::Yielded | Outcome::Contended(None) => {}
        }
        if self.contention >= LONG_CONTENTION {
            let text = "no checkpoint can be written, because the database changes each time; connect to one primary, or set \
                        `Checkpointing::Off`";
            return Err(Error::new(ErrorKind::Conflict, text).into());
        }
        self.trouble = Trouble::default();
        Ok(Next::AfterPause)
    }

    /// Lets new deliveries pass, and answers the questions, unless they have to wait for a later checkpoint.
    async fn open(
        &mut self,
        round: &Round<'s>,
        checkpoint: Checkpoint,
        questions: Option<&[Question]>,
    ) -> Result<(), Failure> {
        let (crew, checkpoint) = (self.crew, self.replay.without_reported_doubt(checkpoint));
        let Some(questions) = questions else {
            self.open_lane(round, checkpoint);
            return Ok(());
        };
        if !questions.iter().all(|one| is_spared(&checkpoint, one.position())) {
            return Ok(());
        }
        let waiting = Waiting {
            site: crew.site,
            log: self.log,
            shards: crew.shards,
            round,
            partition: &self.name,
            checkpoint: &checkpoint,
            questions,
            has_warned_of_skips: &crew.has_warned_of_skips,
        };
        if let Some(answers) = self.replay.decide(waiting).await? {
            self.open_lane(round, checkpoint);
            self.answer(answers);
        }
        Ok(())
    }

    fn open_lane(&mut self, round: &Round<'s>, checkpoint: Checkpoint) {
        self.has_former_logs = !FormerLogs::of(&self.log.subscription, round.stored(&self.name)).is_empty();
        let kind = round.progress.get(&self.name).map(Kind::of);
        let needs_anchor = kind.is_some_and(|kind| needs_first_anchor(kind, &checkpoint));
        let mut lanes = self.crew.post.lanes.lock();
        // The first delivery after an empty log may be from one that has returned.
        if needs_anchor || (checkpoint.anchor.is_none() && self.has_former_logs) {
            lanes.guard(&self.name);
        } else {
            let except = anchors_ahead(round.stored(&self.name), &checkpoint);
            lanes.open(&self.name, checkpoint, except);
        }
    }

    fn answer(&self, answers: Answers) {
        *self.mailbox.asked.lock() = None;
        self.crew.tell(News::Answers(Arc::clone(&self.name), answers));
    }

    async fn fail(&mut self, failure: Failure) -> Result<Next, Failure> {
        // The server may come back with one of them.
        if self.has_former_logs && matches!(failure, Failure::Log(_)) {
            self.crew.post.lanes.lock().close(&self.name);
        }
        let asked = self.mailbox.asked.lock().clone();
        if let (Failure::Log(_), Some((questions, _))) = (&failure, asked) {
            if self.may_pass_without_log(&questions).await.unwrap_or(false) {
                self.answer(Answers::default());
            }
            self.updated = self.crew.rounds.now();
        }
        self.crew.endure(failure, self.mailbox.is_asked(), &mut self.trouble)?;
        Ok(Next::AfterPause)
    }

    /// Returns whether no checkpoint has passed the position of a waiting delivery, whichever log it is from. Then notes them
    /// as unsurveyed, because their checkpoint may be closed.
    async fn may_pass_without_log(&self, questions: &[Question]) -> Result<bool> {
        let mut table = self.crew.site.table().await?;
        let mut stored = table.checkpoints()?;
        stored.retain(|checkpoint| checkpoint.partition == *self.name);
        let is_new = |checkpoint: &Checkpoint| {
            // Behind a released one, any message may have lost its record.
            !checkpoint.is_released
                && questions
                    .iter()
                    .all(|one| one.past(checkpoint, &*self.log.log) == Past::New)
        };
        if !self.partition.has_heard_other_shards(&stored) || !stored.iter().all(is_new) {
            return Ok(false);
        }
        let Some(own) = stored.into_iter().find(|one| one.subscription == self.log.subscription) else {
            return Ok(true);
        };
        let mut ledger = Ledger::new(own);
        ledger.passed_unseen(questions.iter().map(Question::position), table.now());
        table.write(ledger.row()).await
    }

    /// Gives a starving survey about as much time as the last update `took`, because its requests are as slow.
    async fn feed_survey(&mut self, took: Duration) -> Result<(), Failure> {
        let has_work = self.partition.survey().is_some_and(|survey| survey.has_work());
        if has_work && self.surveyed_at.elapsed() < SURVEY_STARVATION {
            return Ok(());
        }
        if has_work {
            timeout(SURVEY_TIME + took, self.survey()).await.unwrap_or(Ok(()))?;
        }
        self.surveyed_at = Instant::now();
        Ok(())
    }

    /// Runs the survey for a while, in turns with those of the other partitions. Cancel safe.
    async fn survey(&mut self) -> Result<(), Failure> {
        let (crew, end) = (self.crew, Instant::now() + SURVEY_TIME);
        let round = crew.rounds.last(After::START, Care::Plain).and_then(Result::ok);
        let (Some(survey), Some(round)) = (self.partition.survey(), round) else {
            return Ok(());
        };
        if Instant::now() < self.survey_due {
            return Ok(());
        }
        let surveyed = async {
            while survey.has_work() && Instant::now() < end {
                let Ok(_turn) = timeout_at(end, crew.turns.wait(Reading::Survey)).await else {
                    break;
                };
                survey.step(crew.site, self.log, crew.shards, &round).await?;
            }
            Ok(survey.correct_others(crew.site).await?)
        };
        match surveyed.await {
            Err(Failure::Store(error) | Failure::Log(error)) => {
                let (group, partition, error) = (crew.site.store.group(), &*self.name, format!("{error:#}"));
                tracing::warn!(%group, partition, error, "cannot survey older messages, so purges wait; trying again");
                self.survey_due = Instant::now() + SURVEY_BACKOFF;
                Ok(())
            }
            result => result,
        }
    }

    async fn close(mut self) -> Result<(), Failure> {
        *self.mailbox.asked.lock() = None;
        // The broker was closed after the earlier rounds, and an update may have been cancelled in its write.
        self.updated = self.crew.rounds.now();
        // Otherwise, a short job would never get on with it.
        let _ = timeout(SURVEY_TIME, self.survey()).await;
        while self.step(Next::AtOnce).await? == Next::AtOnce {
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
