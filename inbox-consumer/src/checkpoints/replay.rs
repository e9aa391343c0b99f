//! Decides what happens to deliveries at positions that the subscription has passed before.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::operators::FormerFilter;
use inbox_core::{Checkpoint, Delivery, Error, ErrorKind};

use super::resharding::Resharding;
use super::servers::{Failure, Reader};
use super::setup::Setup;
use super::unversioned::{Confirmation, disagreement};
use super::{Answers, Checkpointing, Question};
use crate::broker::{Fetched, Log, LogPosition};

/// What a checkpoint says about a message, provided that the log still has its anchor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Past {
    /// If it was processed, it has a record.
    New,
    /// It may have been left out, or it was processed, and its record may be gone.
    InDoubt,
    Finished,
}

impl Past {
    pub(super) fn of(checkpoint: &Checkpoint, log: &dyn Log, position: u64, subject: &str) -> Self {
        if checkpoint.covers(position) {
            return Self::Finished;
        }
        let verdict = |former: &FormerFilter| {
            former.finished.around(position)?;
            match log.selects(&former.filter, subject) {
                Some(true) if position < former.recognized_until => Some(Self::Finished),
                Some(true) | None => Some(Self::InDoubt),
                Some(false) => former.is_complete.then_some(Self::New),
            }
        };
        let otherwise = if checkpoint.passed.contains(&position) {
            Self::InDoubt
        } else {
            Self::New
        };
        checkpoint.former.iter().filter_map(verdict).max().unwrap_or(otherwise)
    }
}

/// Returns whether a message from an excerpt needs no look at its record.
pub(super) fn is_finished(checkpoint: &Checkpoint, log: &dyn Log, fetched: &Fetched<u64>) -> bool {
    checkpoint.finished.around(fetched.receipt).is_some()
        || Past::of(checkpoint, log, fetched.receipt, &fetched.message.subject) == Past::Finished
}

impl Question {
    pub(super) fn past(&self, checkpoint: &Checkpoint, log: &dyn Log) -> Past {
        Past::of(checkpoint, log, self.position.position, &self.subject)
    }
}

/// What a keeper has said about replays.
#[derive(Default)]
pub(super) struct Replays {
    has_warned_of_skips: bool,
    /// The partitions whose current replay was reported as doubtful, with how far that has got.
    doubted: HashMap<Arc<str>, u64>,
    /// The same if a later delivery may still show a move, so that the gate must keep asking.
    watched: HashMap<Arc<str>, u64>,
    /// Whether the waiting deliveries have made unversioned shards assume a move.
    has_assumed_move: bool,
}

impl Replays {
    /// Decides which deliveries are skipped, and reports those that may be repeated. Takes the doubt out of the `settled`
    /// checkpoints whose replay is reported, so that the gate lets the rest pass. Returns `None` if the deliveries have to
    /// wait for another round.
    pub(super) async fn decide(
        &mut self,
        setup: &Setup,
        resharding: &Resharding,
        log: &Reader,
        table: &CheckpointTable<'_>,
        settled: &mut HashMap<Arc<str>, Checkpoint>,
        questions: &[Question],
    ) -> Result<Option<Answers>, Failure> {
        self.lift_reported_doubts(settled);
        let replayed = replayed(&*log.log, table, settled, questions).await?;
        let asked: Vec<&Question> = replayed.iter().map(|one| one.question).collect();
        let Some(confirmation) = Confirmation::read(setup, resharding, log, &asked).await? else {
            return Ok(None);
        };
        let is_covered = |one: &Replayed<'_>| one.past == Past::Finished;
        let mut doubtful = replayed.clone();
        doubtful.retain(|one| !is_covered(one) || !confirmation.holds_for(setup, log, one.question));
        let missing = without_record(setup, doubtful).await?;
        if let Some(one) = missing.iter().find(|one| is_covered(one)) {
            return Err(disagreement(setup, &one.question.position));
        }
        if !self.may_run(setup, resharding, &confirmation, missing)? {
            return Ok(None);
        }
        // Also those that only a record confirms, because a purge could delete that before their claim.
        let finished: Vec<_> = replayed.into_iter().filter(is_covered).collect();
        if let Some(first) = finished
            .first()
            .filter(|_| !mem::replace(&mut self.has_warned_of_skips, true))
        {
            warn_of_skips(setup, &first.question.position);
        }
        let last = finished.last().filter(|last| last.place + 1 == questions.len());
        Ok(Some(Answers {
            skipped: finished.iter().map(|one| one.place).collect(),
            following: last.map_or(0, Replayed::following),
        }))
    }

    /// Reports the first of each partition's deliveries in doubt. Returns `false` if the shards have to agree on a move first,
    /// because a backup of this one may cover what is about to run here.
    fn may_run(
        &mut self,
        setup: &Setup,
        resharding: &Resharding,
        confirmation: &Confirmation,
        mut missing: Vec<Replayed<'_>>,
    ) -> Result<bool, Failure> {
        missing.sort_by_key(|one| &one.question.position.partition);
        let has_agreed = mem::take(&mut self.has_assumed_move);
        for all in missing.chunk_by(|a, b| a.checkpoint.partition == b.checkpoint.partition) {
            let Replayed {
                question, checkpoint, ..
            } = all[0];
            let LogPosition { partition, position } = &question.position;
            let foreign = confirmation.left_out_elsewhere(question, checkpoint);
            let has_moved = all
                .iter()
                .any(|one| foreign.around(one.question.position.position).is_some());
            if has_moved && !has_agreed {
                resharding.assume_move(setup, partition, checkpoint.sharding);
                self.has_assumed_move = true;
                continue;
            }
            if self.watched.remove(partition).is_none_or(|last| *position <= last) {
                report(setup, partition, *position, doubtful_until(checkpoint))?;
            }
            if has_moved || foreign.iter().all(|range| range.end <= *position) {
                self.doubted.insert(Arc::clone(partition), checkpoint.next);
            } else {
                self.watched.insert(Arc::clone(partition), *position);
            }
        }
        Ok(!self.has_assumed_move)
    }

    /// A replay is over when it has passed its positions, or when another begins.
    fn lift_reported_doubts(&mut self, settled: &mut HashMap<Arc<str>, Checkpoint>) {
        self.doubted.retain(|partition, next| match settled.get_mut(partition) {
            Some(checkpoint) if (*next..doubtful_until(checkpoint)).contains(&checkpoint.next) => {
                *next = checkpoint.next;
                checkpoint.passed.end = checkpoint.next;
                checkpoint
                    .former
                    .iter_mut()
                    .for_each(|former| former.finished.truncate(former.recognized_until));
                true
            }
            _ => false,
        });
    }
}

/// A delivery that is not [new](Past::New).
#[derive(Clone, Copy)]
struct Replayed<'r> {
    /// Among the questions.
    place: usize,
    question: &'r Question,
    checkpoint: &'r Checkpoint,
    past: Past,
}

impl Replayed<'_> {
    /// Returns how many covered positions follow it.
    fn following(&self) -> u64 {
        let position = self.question.position.position;
        self.checkpoint
            .covered_around(position)
            .map_or(0, |range| range.end - position - 1)
    }
}

/// Leaves out the messages that were forgotten.
async fn replayed<'r>(
    log: &dyn Log,
    table: &CheckpointTable<'_>,
    settled: &'r HashMap<Arc<str>, Checkpoint>,
    questions: &'r [Question],
) -> Result<Vec<Replayed<'r>>, Failure> {
    let replayed = questions.iter().enumerate().filter_map(|(place, question)| {
        // Otherwise, the partition has moved to another consumer, and the workers drop the delivery.
        let checkpoint = settled.get(&question.position.partition)?;
        let past = question.past(checkpoint, log);
        (past != Past::New).then_some(Replayed {
            place,
            question,
            checkpoint,
            past,
        })
    });
    let mut replayed: Vec<_> = replayed.collect();
    if !replayed.is_empty() {
        let forgotten = table.forgotten().await?;
        replayed.retain(|one| !forgotten.contains(&one.question.id));
    }
    Ok(replayed)
}

async fn without_record<'r>(setup: &Setup, mut doubtful: Vec<Replayed<'r>>) -> Result<Vec<Replayed<'r>>, Failure> {
    let deliveries: Vec<Delivery> = doubtful.iter().map(|one| one.question.id.into()).collect();
    let missing = setup.store.missing(&deliveries).await?;
    doubtful.retain(|one| missing.contains(&one.question.id.into()));
    Ok(doubtful)
}

fn warn_of_skips(setup: &Setup, LogPosition { partition, position }: &LogPosition) {
    tracing::warn!(
        group = %setup.store.group(), %partition, position,
        "the broker replays finished messages; skipping them. To process them again, on purpose or because their effects \
         were restored without the checkpoints, run `inbox checkpoints reset` for this group; those that have a record are \
         still duplicates"
    );
}

fn doubtful_until(checkpoint: &Checkpoint) -> u64 {
    let former = checkpoint
        .former
        .iter()
        .filter_map(|former| former.finished.iter().next_back());
    former.fold(checkpoint.passed.end, |end, last| end.max(last.end))
}

fn report(setup: &Setup, partition: &str, position: u64, until: u64) -> Result<(), Failure> {
    let group = setup.store.group();
    if setup.mode == Checkpointing::StopAtLoss {
        let text = format!(
            "the group {group} gets messages that it may have processed before their records were deleted, in {partition} \
             from position {position} to below {until}; to process them, run once with `Checkpointing::On`, or \
             else move the subscription forward"
        );
        return Err(Failure::Loss(Error::new(ErrorKind::Store, text)));
    }
    tracing::warn!(
        %group, partition, position, until,
        "processing messages that neither a checkpoint nor a record accounts for, although the subscription may have passed \
         them before. If it has processed them, their effects are repeated; to prevent that, stop the consumer, and move \
         the subscription forward"
    );
    Ok(())
}
