//! Decides what happens to deliveries at positions that the subscription has passed before.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_core::{Checkpoint, Delivery, Error, ErrorKind};

use super::lanes::{Answers, Question};
use super::stale;
use crate::checkpoints::ledger::{Ledger, Past, doubtful_until};
use crate::checkpoints::round::Round;
use crate::checkpoints::servers::{Failure, Reader, Site};
use crate::checkpoints::shards::{Confirmation, Shards, disagreement};
use crate::engine::options::Checkpointing;

/// What a keeper has said about the current replay of a partition.
#[derive(Default)]
pub(crate) struct Replay {
    doubt: Doubt,
    /// Whether the waiting deliveries have made unversioned shards assume a move.
    has_assumed_move: bool,
}

#[derive(Default, Clone, Copy)]
enum Doubt {
    #[default]
    None,
    /// It was reported, and has got this far.
    Reported(u64),
    /// The same if a later delivery may still show a move, so that the gate must keep asking.
    Watched(u64),
}

/// The deliveries of a partition that wait, and all that decides on them.
pub(crate) struct Waiting<'w, 's> {
    pub(crate) site: &'w Site,
    pub(crate) log: &'w Reader,
    pub(crate) shards: &'w Shards,
    pub(crate) round: &'w Round<'s>,
    pub(crate) partition: &'w Arc<str>,
    /// The log has its anchor.
    pub(crate) checkpoint: &'w Checkpoint,
    pub(crate) questions: &'w [Question],
    pub(crate) has_warned_of_skips: &'w AtomicBool,
}

/// A delivery that is not [new](Past::New).
#[derive(Clone, Copy)]
struct Replayed<'r> {
    /// Among the questions.
    place: usize,
    question: &'r Question,
    is_covered: bool,
}

impl Replay {
    /// Returns the checkpoint by which deliveries are judged. It lacks the doubt that was reported, until the replay has passed
    /// its positions, or another one begins.
    pub(crate) fn without_reported_doubt(&mut self, checkpoint: Checkpoint) -> Checkpoint {
        let Doubt::Reported(next) = self.doubt else {
            return checkpoint;
        };
        if !(next..doubtful_until(&checkpoint)).contains(&checkpoint.next) {
            self.doubt = Doubt::None;
            return checkpoint;
        }
        self.doubt = Doubt::Reported(checkpoint.next);
        let mut ledger = Ledger::new(checkpoint);
        ledger.doubt_reported();
        ledger.into_row()
    }

    /// Decides which deliveries are skipped, and reports those that may be repeated. Returns `None` if they have to wait for
    /// another round.
    pub(crate) async fn decide(&mut self, waiting: Waiting<'_, '_>) -> Result<Option<Answers>, Failure> {
        let Waiting {
            site, log, partition, ..
        } = waiting;
        let mut skipped = waiting.stale_and_finished().await?;
        let mut replayed = waiting.replayed().await?;
        replayed.retain(|one| !skipped.contains(&one.place));
        if replayed.is_empty() {
            return Ok(Some(Answers { skipped, following: 0 }));
        }
        let Some(confirmation) = waiting.shards.confirm(log, partition).await? else {
            return Ok(None);
        };
        let is_confirmed = |one: &Replayed<'_>| {
            one.is_covered && confirmation.holds_for(&*log.log, one.question.position(), &one.question.subject)
        };
        let doubtful = replayed.iter().copied().filter(|one| !is_confirmed(one));
        let missing = without_record(site, doubtful.collect()).await?;
        if let Some(one) = missing.iter().find(|one| one.is_covered) {
            return Err(disagreement(site, partition, one.question.position()));
        }
        if !self.may_run(&waiting, &confirmation, &missing)? {
            return Ok(None);
        }
        // Also those that only a record confirms, because a purge could delete that before their claim.
        replayed.retain(|one| one.is_covered);
        if let Some(first) = replayed.first() {
            waiting.warn_of_skips(first.question.position());
        }
        let last = replayed.last().filter(|last| last.place + 1 == waiting.questions.len());
        let following = |position| Some(waiting.checkpoint.covered_around(position)?.end - position - 1);
        skipped.extend(replayed.iter().map(|one| one.place));
        skipped.sort_unstable();
        Ok(Some(Answers {
            skipped,
            following: last.and_then(|last| following(last.question.position())).unwrap_or(0),
        }))
    }

    /// Reports the first of the deliveries in doubt. Returns `false` if the shards have to agree on a move first, because a
    /// backup of this one may cover what is about to run here.
    fn may_run(
        &mut self,
        waiting: &Waiting<'_, '_>,
        confirmation: &Confirmation,
        missing: &[Replayed<'_>],
    ) -> Result<bool, Failure> {
        let (checkpoint, has_agreed) = (waiting.checkpoint, mem::take(&mut self.has_assumed_move));
        let Some(position) = missing.first().map(|first| first.question.position()) else {
            return Ok(true);
        };
        let foreign = confirmation.left_out_elsewhere(checkpoint);
        let has_moved = missing
            .iter()
            .any(|one| foreign.around(one.question.position()).is_some());
        if has_moved && !has_agreed {
            waiting.shards.assume_move(waiting.partition, checkpoint.sharding);
            self.has_assumed_move = true;
            return Ok(false);
        }
        if !matches!(self.doubt, Doubt::Watched(last) if last < position) {
            report(waiting.site, waiting.partition, position, doubtful_until(checkpoint))?;
        }
        self.doubt = if has_moved || foreign.iter().all(|range| range.end <= position) {
            Doubt::Reported(checkpoint.next)
        } else {
            Doubt::Watched(position)
        };
        Ok(true)
    }
}

impl<'w> Waiting<'w, '_> {
    /// Returns the places of the [stale] deliveries that are finished, although the checkpoint no longer says so.
    async fn stale_and_finished(&self) -> Result<Vec<usize>, Failure> {
        let mut places = Vec::new();
        for (place, question) in self.questions.iter().enumerate() {
            if self.checkpoint.covers(question.position()) {
                continue;
            }
            if stale::is_finished(self.log, self.shards, self.round, self.partition, question).await? {
                self.warn_of_skips(question.position());
                places.push(place);
            }
        }
        Ok(places)
    }

    /// Leaves out the messages that were forgotten.
    async fn replayed(&self) -> Result<Vec<Replayed<'w>>, Failure> {
        let replayed = self.questions.iter().enumerate().filter_map(|(place, question)| {
            let past = question.past(self.checkpoint, &*self.log.log);
            (past != Past::New).then_some(Replayed {
                place,
                question,
                is_covered: past == Past::Finished,
            })
        });
        let mut replayed: Vec<_> = replayed.collect();
        if !replayed.is_empty() {
            let forgotten = self.round.forgotten().await?;
            replayed.retain(|one| !forgotten.contains(&one.question.anchor.id()));
        }
        Ok(replayed)
    }

    fn warn_of_skips(&self, position: u64) {
        if !self.has_warned_of_skips.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                group = %self.site.store.group(), partition = %self.partition, position,
                "the broker replays finished messages; skipping them. To process them again, on purpose or because their \
                 effects were restored without the checkpoints, run `inbox checkpoints reset` for this group; those that \
                 have a record are still duplicates"
            );
        }
    }
}

async fn without_record<'r>(site: &Site, mut doubtful: Vec<Replayed<'r>>) -> Result<Vec<Replayed<'r>>, Failure> {
    let delivery = |one: &Replayed<'_>| Delivery::new(one.question.anchor.id());
    let deliveries: Vec<Delivery> = doubtful.iter().map(delivery).collect();
    let missing = site.store.missing(&deliveries).await?;
    doubtful.retain(|one| missing.contains(&delivery(one)));
    Ok(doubtful)
}

fn report(site: &Site, partition: &str, position: u64, until: u64) -> Result<(), Failure> {
    let group = site.store.group();
    if site.mode == Checkpointing::StopAtLoss {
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
