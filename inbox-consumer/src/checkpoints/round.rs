//! [`Round`]: what a keeper has found in all partitions.

use std::collections::HashMap;
use std::sync::Arc;

use inbox_core::Checkpoint;

use super::Question;
use super::hidden_gap::is_spared;
use super::partition::Outcome;
use super::servers::Failure;
use crate::broker::LogProgress;

#[derive(Default)]
pub(super) struct Round {
    /// The checkpoints of the partitions whose deliveries can be decided.
    pub(super) settled: HashMap<Arc<str>, Checkpoint>,
    /// The partitions that wait for the other shards.
    pub(super) unprepared: Vec<Arc<str>>,
    pub(super) is_behind: bool,
    pub(super) is_contended: bool,
    /// It concerns only some partitions.
    pub(super) failure: Option<Failure>,
}

impl Round {
    pub(super) fn add(&mut self, progress: &LogProgress, outcome: Outcome) {
        self.is_behind |= matches!(outcome, Outcome::Behind);
        self.is_contended |= matches!(outcome, Outcome::Contended(_));
        if let (Outcome::Settled(checkpoint) | Outcome::Contended(checkpoint), false) = (outcome, progress.is_over) {
            self.settled.insert(Arc::clone(&progress.partition), *checkpoint);
        }
    }

    /// Returns whether a delivery has to wait until its checkpoint is written.
    pub(super) fn holds_back(&self, Question { position, .. }: &Question) -> bool {
        match self.settled.get(&position.partition) {
            Some(checkpoint) => !is_spared(checkpoint, position.position),
            None => self.unprepared.contains(&position.partition),
        }
    }
}
