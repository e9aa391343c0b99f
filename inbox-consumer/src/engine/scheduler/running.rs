//! [`Running`]: counts the batches that occupy workers.

use super::load::{BySource, Source};

/// Counts running batches per shard. Batches of an unavailable shard are only waiting for it to recover, so they do not
/// count as occupying a worker.
#[derive(Default)]
pub(super) struct Running(Vec<ShardBatches>);

#[derive(Default)]
struct ShardBatches {
    batches: BySource<usize>,
    is_down: bool,
}

impl Running {
    pub(super) fn of(&self, source: Source) -> usize {
        let available = self.0.iter().filter(|shard| !shard.is_down);
        available.map(|shard| shard.batches[source]).sum()
    }

    pub(super) fn start(&mut self, source: Source, shard: usize) {
        self.shard(shard).batches[source] += 1;
    }

    pub(super) fn finish(&mut self, source: Source, shard: usize) {
        self.shard(shard).batches[source] -= 1;
    }

    pub(super) fn is_available(&self, shard: usize) -> bool {
        self.0.get(shard).is_none_or(|shard| !shard.is_down)
    }

    pub(super) fn set_available(&mut self, shard: usize, is_available: bool) {
        self.shard(shard).is_down = !is_available;
    }

    fn shard(&mut self, index: usize) -> &mut ShardBatches {
        if self.0.len() <= index {
            self.0.resize_with(index + 1, ShardBatches::default);
        }
        &mut self.0[index]
    }
}
