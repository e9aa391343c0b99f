//! [`Setting`]: what a seed decides before its first step.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

pub const SECOND: Duration = Duration::from_secs(1);
pub const RETENTION: Duration = Duration::from_secs(20);

/// Consumers that have had nothing to do for this long have also brought their checkpoints up to date.
pub const REST: Duration = Duration::from_secs(8);

/// All parts of a world draw from one generator, so any difference between two runs shows in their traces.
#[derive(Clone)]
pub struct Random(Arc<Mutex<fastrand::Rng>>);

impl Random {
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(fastrand::Rng::with_seed(seed))))
    }

    pub fn below(&self, end: usize) -> usize {
        self.0.lock().usize(..end)
    }

    pub fn up_to(&self, last: u64) -> u64 {
        self.0.lock().u64(..=last)
    }

    pub fn one_in(&self, odds: usize) -> bool {
        self.below(odds) == 0
    }

    pub fn millis(&self, most: u64) -> Duration {
        Duration::from_millis(self.up_to(most))
    }

    pub fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Each partition has one owner, which commits an offset, as with Kafka.
    Owned,
    /// All clients share one partition, and the server keeps their acks, as with JetStream.
    Shared,
    /// The same, but the server deletes each message at its ack.
    WorkQueue,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Handlers {
    Reliable,
    /// Some are slow, some fail once, and some make a dead letter.
    Failing,
}

#[derive(Debug, Clone, Copy)]
pub struct Setting {
    pub kind: Kind,
    pub partitions: usize,
    pub shards: usize,
    pub shard_version: Option<u32>,
    /// Without one, only operators purge.
    pub retention: Option<Duration>,
    pub handlers: Handlers,
    pub is_ordered: bool,
    pub has_outbox: bool,
    /// Whether the broker does not say where a subscription has begun, as JetStream does not for `deliver_policy: new`.
    pub hides_start: bool,
}

impl Setting {
    pub fn draw(random: &Random) -> Self {
        let kind = random.pick(
            &[[Kind::Owned, Kind::Shared]; 4]
                .concat()
                .into_iter()
                .chain([Kind::WorkQueue])
                .collect::<Vec<_>>(),
        );
        let is_owned = kind == Kind::Owned;
        Self {
            kind,
            partitions: if is_owned { 1 + random.below(3) } else { 1 },
            shards: random.pick(&[1, 1, 1, 1, 2]),
            shard_version: random.pick(&[Some(0), Some(0), None]),
            retention: random.pick(&[None, Some(RETENTION)]),
            handlers: random.pick(&[Handlers::Reliable, Handlers::Reliable, Handlers::Failing]),
            is_ordered: is_owned && random.one_in(3),
            has_outbox: random.one_in(6),
            hides_start: kind == Kind::Shared && random.one_in(6),
        }
    }
}
