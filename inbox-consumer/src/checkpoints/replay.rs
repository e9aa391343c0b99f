//! Decides what happens to deliveries at positions that the subscription has passed before.

use std::collections::{HashMap, HashSet};
use std::mem;
use std::sync::Arc;

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::operators::FormerFilter;
use inbox_core::{Checkpoint, Delivery, Error, ErrorKind};

use super::servers::Failure;
use super::setup::Setup;
use super::{Answers, Checkpointing, Question};
use crate::broker::{Fetched, Log};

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
}

impl Replays {
    /// Decides which deliveries are skipped, and reports those that may be repeated. Takes the doubt out of the `settled`
    /// checkpoints whose replay is reported, so that the gate lets the rest pass.
    pub(super) async fn decide(
        &mut self,
        setup: &Setup,
        log: &dyn Log,
        table: &CheckpointTable<'_>,
        settled: &mut HashMap<Arc<str>, Checkpoint>,
        questions: &[Question],
    ) -> Result<Answers, Failure> {
        self.lift_reported_doubts(settled);
        let (mut answers, mut doubtful) = (Answers::default(), Vec::new());
        let mut forgotten: Option<HashSet<_>> = None;
        for (place, question) in questions.iter().enumerate() {
            let (partition, position) = (&question.position.partition, question.position.position);
            // Otherwise, the partition has moved to another consumer, and the workers drop the delivery.
            let Some(checkpoint) = settled.get(partition) else {
                continue;
            };
            let covered = checkpoint.covered_around(position);
            answers.following = covered.map_or(0, |range| range.end - position - 1);
            let past = question.past(checkpoint, log);
            if past == Past::New {
                continue;
            }
            if forgotten.is_none() {
                forgotten = Some(table.forgotten().await?);
            }
            if forgotten.as_ref().is_some_and(|ids| ids.contains(&question.id)) {
                continue;
            }
            if past == Past::InDoubt {
                doubtful.push((question, checkpoint));
                continue;
            }
            answers.skipped.push(place);
            if !mem::replace(&mut self.has_warned_of_skips, true) {
                tracing::warn!(
                    group = %setup.store.group(), %partition, position,
                    "the broker replays finished messages; skipping them. To process them again, on purpose or because \
                     their effects were restored without the checkpoints or moved between shards without a new \
                     `shard_version`, run `inbox checkpoints reset` for this group; those that have a record are still duplicates"
                );
            }
        }
        self.report_missing(setup, &doubtful).await?;
        Ok(answers)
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

    /// Reports the first delivery of each partition that has no record.
    async fn report_missing(&mut self, setup: &Setup, doubtful: &[(&Question, &Checkpoint)]) -> Result<(), Failure> {
        let deliveries: Vec<Delivery> = doubtful.iter().map(|(question, _)| question.id.into()).collect();
        let missing = setup.store.missing(&deliveries).await?;
        let mut reported = HashSet::new();
        for (Question { position, id, .. }, checkpoint) in doubtful {
            if missing.contains(&Delivery::new(*id)) && reported.insert(&position.partition) {
                report(
                    setup,
                    &position.partition,
                    position.position,
                    doubtful_until(checkpoint),
                )?;
                self.doubted.insert(Arc::clone(&position.partition), checkpoint.next);
            }
        }
        Ok(())
    }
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
