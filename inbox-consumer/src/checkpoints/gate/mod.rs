//! May this delivery pass? The [`Gate`] holds it back if it may be a replay, or if lost messages have to come first.
//!
//! It then waits until the keeper has looked at the log and the database **after** its arrival. Only later deliveries of the
//! same partition wait with it.

mod lanes;
mod replay;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use inbox_core::operators::Anchor;
use parking_lot::Mutex;
use tokio::sync::mpsc;

pub(crate) use self::lanes::News;
pub(super) use self::lanes::{Answers, Lanes, Question, Questions};
pub(super) use self::replay::{Replay, Waiting};
use crate::broker::{Log, LogPosition};
use crate::job::Job;
use crate::scheduler::Load;

/// The most messages in one fetch of a replay. Each fetch costs a look at the log and the database.
const REPLAY_FETCH: usize = 5_000;

pub(crate) struct Gate {
    /// `None` for a shard without a keeper.
    shards: Vec<Option<Shard>>,
    news: mpsc::UnboundedReceiver<(usize, News)>,
    /// The deliveries in all queues.
    held: Load,
}

struct Shard {
    lanes: Arc<Mutex<Lanes>>,
    questions: mpsc::UnboundedSender<Questions>,
    is_ready: bool,
    /// Only for the partitions that have waiting deliveries.
    queues: BTreeMap<Arc<str>, Queue>,
    /// For the partitions in a replay, how many of their next deliveries are expected to be skipped.
    replays: BTreeMap<Arc<str>, usize>,
}

struct Queue {
    /// The keeper was asked about so many of the first deliveries.
    asked: usize,
    deliveries: VecDeque<(LogPosition, Job)>,
}

impl Gate {
    pub(super) fn new(news: mpsc::UnboundedReceiver<(usize, News)>) -> Self {
        Self {
            shards: Vec::new(),
            news,
            held: Load::default(),
        }
    }

    pub(super) fn add_open_shard(&mut self) {
        self.shards.push(None);
    }

    /// Returns the keeper's ends of the new shard.
    pub(super) fn add_shard(
        &mut self,
        log: Option<Arc<dyn Log>>,
    ) -> (Arc<Mutex<Lanes>>, mpsc::UnboundedReceiver<Questions>) {
        let lanes = Arc::new(Mutex::new(Lanes::new(log)));
        let (questions, received) = mpsc::unbounded_channel();
        self.shards.push(Some(Shard {
            lanes: Arc::clone(&lanes),
            questions,
            is_ready: false,
            queues: BTreeMap::new(),
            replays: BTreeMap::new(),
        }));
        (lanes, received)
    }

    /// Returns whether the consumer may fetch, as far as one shard is concerned.
    pub(crate) fn is_ready(&self, shard: usize) -> bool {
        self.shards[shard].as_ref().is_none_or(|shard| shard.is_ready)
    }

    pub(crate) fn set_ready(&mut self, shard: usize) {
        if let Some(shard) = &mut self.shards[shard] {
            shard.is_ready = true;
        }
    }

    pub(crate) fn has_keepers(&self) -> bool {
        self.shards.iter().flatten().any(|shard| shard.lanes.lock().is_on())
    }

    /// Returns what the waiting deliveries take of the prefetch. Up to a limit, they leave it to the partitions that go on.
    pub(crate) fn load(&self) -> Load {
        let goes_on = |shard: &Shard| shard.lanes.lock().has_open(|name| !self.is_waiting(name));
        if (1..REPLAY_FETCH).contains(&self.held.messages) && self.shards.iter().flatten().any(goes_on) {
            return Load {
                messages: 0,
                ..self.held
            };
        }
        self.held
    }

    fn is_waiting(&self, partition: &str) -> bool {
        self.shards
            .iter()
            .flatten()
            .any(|shard| shard.queues.contains_key(partition))
    }

    /// Returns how many messages the next fetch may get whatever the prefetch, because they will be skipped. It can run while
    /// the keeper looks at the one before.
    pub(crate) fn room_for_replay(&self) -> usize {
        if self.held.messages > REPLAY_FETCH {
            return 0;
        }
        let expected = self
            .shards
            .iter()
            .flatten()
            .map(|shard| shard.replays.values().sum::<usize>());
        expected.max().unwrap_or(0).min(REPLAY_FETCH)
    }

    /// Waits for news of a shard. Returns `None` if there are no keepers. Cancel safe.
    pub(crate) async fn news(&mut self) -> Option<(usize, News)> {
        self.news.recv().await
    }

    /// Takes the deliveries of a fetch, and gives those to `pass` that need not wait.
    pub(crate) fn admit(
        &mut self,
        deliveries: impl Iterator<Item = (Option<LogPosition>, Job)>,
        mut pass: impl FnMut(Job),
    ) {
        for (position, job) in deliveries {
            let Some(position) = position else {
                pass(job);
                continue;
            };
            for shard in self.shards.iter_mut().flatten() {
                shard.count_replayed(&position);
            }
            self.pass_or_hold(position, job, &mut pass);
        }
        self.ask();
    }

    fn pass_or_hold(&mut self, position: LogPosition, job: Job, pass: &mut impl FnMut(Job)) {
        match &mut self.shards[job.shard] {
            Some(shard) if !shard.try_pass(&position, &job) => {
                self.held += Load::of(&job);
                shard.hold(position, job);
            }
            _ => pass(job),
        }
    }

    fn ask(&mut self) {
        for shard in self.shards.iter_mut().flatten() {
            shard.queues.values_mut().for_each(|queue| queue.ask(&shard.questions));
        }
    }

    /// Gives the deliveries that a shard has answered to `pass`, except those that are skipped, which it returns.
    pub(crate) fn answer(
        &mut self,
        shard: usize,
        partition: Arc<str>,
        answers: &Answers,
        mut pass: impl FnMut(Job),
    ) -> Vec<Job> {
        let mut skipped = Vec::new();
        let Some(shard) = &mut self.shards[shard] else {
            return skipped;
        };
        let Some(Queue { asked, mut deliveries }) = shard.queues.remove(&partition) else {
            return skipped;
        };
        self.held -= deliveries.iter().map(|(_, job)| Load::of(job)).sum();
        for (place, (position, job)) in deliveries.drain(..asked).enumerate() {
            if answers.skipped.get(skipped.len()) == Some(&place) {
                skipped.push(job);
            } else {
                shard.lanes.lock().note_passed(&partition, position.position);
                pass(job);
            }
        }
        let following = usize::try_from(answers.following).unwrap_or(usize::MAX);
        let following = following.saturating_sub(deliveries.len()).min(2 * REPLAY_FETCH);
        shard.replays.insert(partition, following);
        shard.replays.retain(|_, following| *following > 0);
        for (position, job) in deliveries {
            self.pass_or_hold(position, job, &mut pass);
        }
        self.ask();
        skipped
    }
}

impl Shard {
    fn try_pass(&self, position: &LogPosition, job: &Job) -> bool {
        !self.queues.contains_key(&position.partition) && self.lanes.lock().try_pass(position, job.message())
    }

    fn hold(&mut self, position: LogPosition, job: Job) {
        let queue = self.queues.entry(Arc::clone(&position.partition)).or_insert(Queue {
            asked: 0,
            deliveries: VecDeque::new(),
        });
        queue.deliveries.push_back((position, job));
    }

    fn count_replayed(&mut self, LogPosition { partition, .. }: &LogPosition) {
        match self.replays.get_mut(partition) {
            Some(following @ 2..) => *following -= 1,
            Some(_) => drop(self.replays.remove(partition)),
            None => {}
        }
    }
}

impl Queue {
    /// Asks the keeper about all deliveries, unless an answer is still to come.
    fn ask(&mut self, keeper: &mpsc::UnboundedSender<Questions>) {
        let Some((LogPosition { partition, .. }, _)) = self.deliveries.front().filter(|_| self.asked == 0) else {
            return;
        };
        let question = |(place, job): &(LogPosition, Job)| Question {
            anchor: Anchor::new(place.position, job.message()),
            subject: job.message().subject.clone(),
        };
        // The keeper answers until the consumer has ended.
        let _ = keeper.send((Arc::clone(partition), self.deliveries.iter().map(question).collect()));
        self.asked = self.deliveries.len();
    }
}
