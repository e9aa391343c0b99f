//! May this delivery pass? The [`ReplayGate`] holds it back if it may be a replay, or if lost messages have to come first.
//!
//! It then waits until the keeper has looked at the log and the database **after** its arrival. Only later deliveries of the
//! same partition wait with it.

mod lanes;
mod replay;
mod stale;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use inbox_core::Result;
use inbox_core::operators::Anchor;
use parking_lot::Mutex;
use tokio::sync::mpsc;

pub(crate) use self::lanes::News;
pub(super) use self::lanes::{Answers, Lanes, Question, Questions};
pub(super) use self::replay::{Replay, Waiting};
pub(super) use self::stale::anchors_ahead;
use crate::broker::{Log, LogPosition};
use crate::engine::job::Job;
use crate::engine::scheduler::Load;
use crate::engine::source::gate::{Gate, GateEvent};

/// The most messages in one fetch of a replay. Each fetch costs a look at the log and the database.
const REPLAY_FETCH: usize = 5_000;

pub(crate) struct ReplayGate {
    /// `None` for a shard without a keeper.
    shards: Vec<Option<ShardGate>>,
    news: mpsc::UnboundedReceiver<(usize, News)>,
    /// The deliveries in all queues.
    held: Load,
}

struct ShardGate {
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

impl ReplayGate {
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
        self.shards.push(Some(ShardGate {
            lanes: Arc::clone(&lanes),
            questions,
            is_ready: false,
            queues: BTreeMap::new(),
            replays: BTreeMap::new(),
        }));
        (lanes, received)
    }

    fn receive(&mut self, shard: usize, news: News) -> Result<GateEvent> {
        match news {
            News::Ready => {
                self.set_ready(shard);
                Ok(GateEvent::Ready)
            }
            News::Answers(partition, answers) => {
                let mut passed = Vec::new();
                let skipped = self.answer(shard, partition, &answers, &mut passed);
                Ok(GateEvent::Released { passed, skipped })
            }
            News::Lost(messages) => Ok(GateEvent::Lost(messages)),
            News::Stop(error) => Err(error),
        }
    }

    fn set_ready(&mut self, shard: usize) {
        if let Some(shard) = &mut self.shards[shard] {
            shard.is_ready = true;
        }
    }

    fn is_waiting(&self, partition: &str) -> bool {
        self.shards
            .iter()
            .flatten()
            .any(|shard| shard.queues.contains_key(partition))
    }

    fn pass_or_hold(&mut self, position: LogPosition, job: Job, passed: &mut Vec<Job>) {
        match &mut self.shards[job.shard] {
            Some(shard) if !shard.try_pass(&position, &job) => {
                self.held += Load::of(&job);
                shard.hold(position, job);
            }
            _ => passed.push(job),
        }
    }

    fn ask(&mut self) {
        for shard in self.shards.iter_mut().flatten() {
            shard.queues.values_mut().for_each(|queue| queue.ask(&shard.questions));
        }
    }

    /// Adds the deliveries that a shard has answered to `passed`, except those that are skipped, which it returns.
    fn answer(&mut self, shard: usize, partition: Arc<str>, answers: &Answers, passed: &mut Vec<Job>) -> Vec<Job> {
        let mut skipped = Vec::new();
        let Some(shard) = &mut self.shards[shard] else {
            return skipped;
        };
        let Some(Queue { asked, mut deliveries }) = shard.queues.remove(&partition) else {
            return skipped;
        };
        self.held -= deliveries.iter().map(|(_, job)| Load::of(job)).sum();
        for (place, (position, job)) in deliveries.drain(..asked).enumerate() {
            // A skip counts too. After a failover, its ack must not cover the message in a database that has lost it.
            shard.lanes.lock().note_passed(&partition, position.position);
            if answers.skipped.get(skipped.len()) == Some(&place) {
                skipped.push(job);
            } else {
                passed.push(job);
            }
        }
        let following = usize::try_from(answers.following).unwrap_or(usize::MAX);
        let following = following.saturating_sub(deliveries.len()).min(2 * REPLAY_FETCH);
        shard.replays.insert(partition, following);
        shard.replays.retain(|_, following| *following > 0);
        for (position, job) in deliveries {
            self.pass_or_hold(position, job, passed);
        }
        self.ask();
        skipped
    }
}

impl Gate for ReplayGate {
    fn is_ready(&self, shard: usize) -> bool {
        self.shards[shard].as_ref().is_none_or(|shard| shard.is_ready)
    }

    fn wants_sightings(&self) -> bool {
        self.shards.iter().flatten().any(|shard| shard.lanes.lock().is_on())
    }

    /// Up to a limit, the waiting deliveries leave the prefetch to the partitions that go on.
    fn load(&self) -> Load {
        let goes_on = |shard: &ShardGate| shard.lanes.lock().has_open(|name| !self.is_waiting(name));
        if (1..REPLAY_FETCH).contains(&self.held.messages) && self.shards.iter().flatten().any(goes_on) {
            return Load {
                messages: 0,
                ..self.held
            };
        }
        self.held
    }

    /// That fetch can run while the keeper looks at the one before.
    fn room_for_replay(&self) -> usize {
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

    fn admit(&mut self, deliveries: Vec<(Option<LogPosition>, Job)>) -> Vec<Job> {
        let mut passed = Vec::with_capacity(deliveries.len());
        for (position, job) in deliveries {
            let Some(position) = position else {
                passed.push(job);
                continue;
            };
            for shard in self.shards.iter_mut().flatten() {
                shard.count_replayed(&position);
            }
            self.pass_or_hold(position, job, &mut passed);
        }
        self.ask();
        passed
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<GateEvent>>> {
        let news = ready!(self.news.poll_recv(context));
        Poll::Ready(news.map(|(shard, news)| self.receive(shard, news)))
    }
}

impl ShardGate {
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
