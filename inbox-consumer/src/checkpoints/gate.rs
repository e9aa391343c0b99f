//! [`Gate`]: holds a delivery back if it may be a replay, or if lost messages have to come first.

use std::collections::VecDeque;
use std::sync::Arc;

use foldhash::HashMap;
use inbox_core::operators::Anchor;
use inbox_core::{Checkpoint, Message};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::hidden_gap::is_spared;
use super::replay::Past;
use super::{Answers, News, Question};
use crate::broker::{Log, LogPosition};
use crate::job::Job;
use crate::scheduler::Load;

/// The most messages in one fetch of a replay. Each fetch costs a look at the log and the database.
const REPLAY_FETCH: usize = 5_000;

/// What the gate and the keeper of a shard tell each other.
#[derive(Default)]
pub(super) struct Lanes {
    log: Option<Arc<dyn Log>>,
    /// The checkpoints of the partitions whose other deliveries may pass.
    pub(super) open: HashMap<Arc<str>, Checkpoint>,
    /// The highest delivery of each partition that has passed since the keeper last looked.
    pub(super) passed: HashMap<Arc<str>, Anchor>,
    /// Whether everything passes, because there are no checkpoints.
    pub(super) is_off: bool,
}

impl Lanes {
    fn allows(&self, LogPosition { partition, position }: &LogPosition, message: &Message) -> bool {
        let is_new = |(checkpoint, log)| {
            is_spared(checkpoint, *position) && Past::of(checkpoint, log, *position, &message.subject) == Past::New
        };
        self.is_off || self.open.get(partition).zip(self.log.as_deref()).is_some_and(is_new)
    }

    fn pass(&mut self, LogPosition { partition, position }: LogPosition, message: &Message) {
        let anchor = Anchor::new(position, message);
        let highest = self.passed.entry(partition).or_insert(anchor);
        if highest.position < position {
            *highest = anchor;
        }
    }
}

pub(crate) struct Gate<T> {
    /// `None` for a shard without a keeper.
    shards: Vec<Option<Queue<T>>>,
    news: mpsc::UnboundedReceiver<(usize, News)>,
    /// How many of the next deliveries are expected to be skipped.
    replay: usize,
}

struct Queue<T> {
    lanes: Arc<Mutex<Lanes>>,
    questions: mpsc::UnboundedSender<Vec<Question>>,
    is_ready: bool,
    /// The deliveries that the keeper was asked about, and those after them.
    asked: Vec<(LogPosition, Job<T>)>,
    waiting: VecDeque<(LogPosition, Job<T>)>,
}

impl<T> Gate<T> {
    pub(super) const fn new(news: mpsc::UnboundedReceiver<(usize, News)>) -> Self {
        Self {
            shards: Vec::new(),
            news,
            replay: 0,
        }
    }

    pub(super) fn add_open_shard(&mut self) {
        self.shards.push(None);
    }

    /// Returns the keeper's ends of the new shard.
    pub(super) fn add_shard(
        &mut self,
        log: Option<Arc<dyn Log>>,
    ) -> (Arc<Mutex<Lanes>>, mpsc::UnboundedReceiver<Vec<Question>>) {
        let lanes = Arc::new(Mutex::new(Lanes {
            log,
            ..Lanes::default()
        }));
        let (questions, received) = mpsc::unbounded_channel();
        self.shards.push(Some(Queue {
            lanes: Arc::clone(&lanes),
            questions,
            is_ready: false,
            asked: Vec::new(),
            waiting: VecDeque::new(),
        }));
        (lanes, received)
    }

    /// Returns whether the consumer may fetch, as far as one shard is concerned.
    pub(crate) fn is_ready(&self, shard: usize) -> bool {
        self.shards[shard].as_ref().is_none_or(|queue| queue.is_ready)
    }

    pub(crate) fn set_ready(&mut self, shard: usize) {
        self.shards[shard].iter_mut().for_each(|queue| queue.is_ready = true);
    }

    pub(crate) fn has_checkpoints(&self) -> bool {
        self.shards
            .iter()
            .all(|queue| queue.as_ref().is_some_and(|queue| !queue.lanes.lock().is_off))
    }

    pub(crate) fn held(&self) -> Load {
        let queues = self.shards.iter().flatten();
        let jobs = queues.flat_map(|queue| queue.asked.iter().chain(&queue.waiting));
        jobs.map(|(_, job)| Load::of(job)).sum()
    }

    /// Returns how many messages the next fetch may get whatever the prefetch, because they will be skipped. It can run while
    /// the keeper looks at the one before.
    pub(crate) fn room_for_replay(&self, held: Load) -> usize {
        if held.messages <= REPLAY_FETCH {
            self.replay.min(REPLAY_FETCH)
        } else {
            0
        }
    }

    /// Waits for news of a shard. Returns `None` if there are no keepers. Cancel safe.
    pub(crate) async fn news(&mut self) -> Option<(usize, News)> {
        self.news.recv().await
    }

    /// Takes the deliveries of a fetch, and gives those to `pass` that need not wait.
    pub(crate) fn admit(
        &mut self,
        deliveries: impl Iterator<Item = (Option<LogPosition>, Job<T>)>,
        mut pass: impl FnMut(Job<T>),
    ) {
        for (position, job) in deliveries {
            self.replay = self.replay.saturating_sub(1);
            match (position, &mut self.shards[job.shard]) {
                (Some(position), Some(queue)) => queue.waiting.push_back((position, job)),
                _ => pass(job),
            }
        }
        for queue in self.shards.iter_mut().flatten() {
            queue.move_on(&mut pass);
        }
    }

    /// Gives the deliveries that a shard has answered to `pass`, except those that are skipped, which it returns.
    pub(crate) fn answer(&mut self, shard: usize, answers: &Answers, mut pass: impl FnMut(Job<T>)) -> Vec<Job<T>> {
        let mut skipped = Vec::new();
        let Some(queue) = &mut self.shards[shard] else {
            return skipped;
        };
        for (place, (position, job)) in queue.asked.drain(..).enumerate() {
            if answers.skipped.get(skipped.len()) == Some(&place) {
                skipped.push(job);
            } else {
                queue.lanes.lock().pass(position, job.message());
                pass(job);
            }
        }
        queue.move_on(&mut pass);
        let following = usize::try_from(answers.following).unwrap_or(usize::MAX);
        self.replay = following.saturating_sub(self.held().messages).min(2 * REPLAY_FETCH);
        skipped
    }
}

impl<T> Queue<T> {
    /// Passes deliveries in their order, and asks the keeper about all from the first that cannot pass.
    fn move_on(&mut self, pass: &mut impl FnMut(Job<T>)) {
        if !self.asked.is_empty() || self.waiting.is_empty() {
            return;
        }
        let mut lanes = self.lanes.lock();
        while let Some((position, job)) = self.waiting.pop_front() {
            if self.asked.is_empty() && lanes.allows(&position, job.message()) {
                lanes.pass(position, job.message());
                pass(job);
            } else {
                self.asked.push((position, job));
            }
        }
        if !self.asked.is_empty() {
            let question = |(position, job): &(LogPosition, Job<T>)| Question {
                position: position.clone(),
                id: job.message().id,
                subject: job.message().subject.clone(),
            };
            // The keeper answers until the consumer has ended.
            let _ = self.questions.send(self.asked.iter().map(question).collect());
        }
    }
}
