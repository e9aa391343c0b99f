//! The consumer's loop: it moves jobs from the sources to the scheduler, and batches from there to the workers.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use inbox_core::{Error, Lease, Result, Take, Transactions, for_consumers};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::acks::Reply;
use crate::broker::{Broker, DeliveryOrder, Fetched};
use crate::checkpoints::{Gate, News};
use crate::job::{Company, Origin};
use crate::options::Sources;
use crate::parts::Parts;
use crate::retention::AgeCheck;
use crate::scheduler::{Batch, Draining, Finished, Scheduler, Source};
use crate::source::polling::Polling;
use crate::source::store::Taken;
use crate::source::{broker, store};
use crate::standby::Role;

/// How often the loop looks at conditions that do not wake it, such as the end of an outage.
const TICK: Duration = Duration::from_millis(100);

pub(crate) struct Dispatcher<'p, B: Broker, S: Transactions, T> {
    parts: &'p Parts<B, S>,
    order: DeliveryOrder,
    role: watch::Receiver<Result<Role>>,
    age_check: AgeCheck,
    gate: Gate<T>,
    scheduler: Scheduler<T>,
    requests: FuturesUnordered<BoxFuture<'p, Result<Answer<B::Receipt>>>>,
    is_fetching: bool,
    taking: Taking,
    /// The takes that have no answer yet.
    open_takes: usize,
    polling: Polling,
    /// The shard that the next take asks first.
    next_shard: usize,
    /// The shards that have failed a take, which waits for them while the others continue.
    stalled: BTreeSet<usize>,
}

/// The answer of a source.
enum Answer<R> {
    Fetched(Vec<Fetched<R>>),
    Taken(Take, Taken, Draining),
    /// A stalled shard has answered.
    Recovered(Taken),
    Released,
}

/// When the consumer takes messages from the store next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Taking {
    /// At this time, or earlier if a message is known to be due.
    At(Instant),
    /// Now, even beside another take, because the last one got all that it asked for.
    Backlog,
    /// After a suspect has run. If it crashes the process, that would cost other taken messages an attempt.
    AfterSuspect,
}

impl<'p, B: Broker, S: Transactions, T> Dispatcher<'p, B, S, T> {
    pub(crate) fn new(
        parts: &'p Parts<B, S>,
        order: DeliveryOrder,
        role: watch::Receiver<Result<Role>>,
        age_check: AgeCheck,
        gate: Gate<T>,
    ) -> Self {
        let wakeups = parts.shards.iter().map(|shard| for_consumers::wakeups(&shard.inbox));
        Self {
            parts,
            order,
            role,
            age_check,
            gate,
            scheduler: Scheduler::new(&parts.options),
            requests: FuturesUnordered::new(),
            is_fetching: false,
            open_takes: 0,
            taking: Taking::At(Instant::now()),
            polling: Polling::new(parts.options.poll_interval, wakeups),
            next_shard: 0,
            stalled: BTreeSet::new(),
        }
    }

    /// Runs until the shutdown has begun and all workers and requests have finished. Passes errors to `stop`.
    pub(crate) async fn run<W>(mut self, start_worker: impl Fn(Batch<T>) -> W, stop: impl Fn(Error))
    where
        W: Future<Output = Result<Finished<T>>>,
    {
        let mut workers = FuturesUnordered::new();
        let mut shutdown = pin!(self.parts.shutdown.cancelled());
        let mut timer = pin!(sleep(TICK));
        loop {
            let is_running = !self.parts.shutdown.is_cancelled();
            if is_running {
                let now = Instant::now();
                self.note_outages();
                let next_take = self.take(now);
                while let Some(batch) = self.scheduler.next_batch(now) {
                    workers.push(start_worker(batch));
                }
                let has_ready_jobs = self.scheduler.has_ready_jobs();
                self.parts.head_start.set_wanted(has_ready_jobs);
                if !has_ready_jobs {
                    self.parts.acks.hurry();
                }
                self.fetch();
                let wake = next_take
                    .into_iter()
                    .chain(self.scheduler.next_wake())
                    .fold(now + TICK, Instant::min);
                if timer.is_elapsed() || wake < timer.deadline() {
                    timer.as_mut().reset(wake);
                }
            } else {
                self.parts.head_start.set_wanted(false);
                while let Some(batch) = self.scheduler.next_begun_batch(Instant::now()) {
                    workers.push(start_worker(batch));
                }
            }
            let result = tokio::select! {
                biased;
                Some(answer) = self.requests.next() => answer.map(|answer| self.receive(answer)),
                Some(finished) = workers.next() => finished.map(|finished| self.finish(finished)),
                () = &mut shutdown, if is_running => Ok(()),
                Some((shard, news)) = self.gate.news(), if is_running => self.learn(shard, news),
                () = &mut timer, if is_running => Ok(()),
                () = self.parts.acks.drained(), if is_running => Ok(()),
                () = self.parts.commits.begun(), if is_running => Ok(()),
                Ok(()) = self.role.changed(), if is_running => self.role.borrow().clone().map(drop),
                Some(delay) = self.polling.woken(), if is_running => {
                    self.parts.due.add(delay);
                    Ok(())
                }
                else => return,
            };
            result.unwrap_or_else(&stop);
            // A store and a handler that never wait would otherwise keep the shutdown from being noticed.
            tokio::task::consume_budget().await;
        }
    }

    /// Keeps the workers for the shards that work. With only one, they wait for it.
    fn note_outages(&mut self) {
        if self.parts.shards.len() > 1 {
            for (position, shard) in self.parts.shards.iter().enumerate() {
                self.scheduler.set_available(position, shard.health.is_available());
            }
        }
    }

    fn is_active(&self) -> bool {
        matches!(*self.role.borrow(), Ok(Role::Active))
    }

    /// Asks the broker for messages if there is room.
    fn fetch(&mut self) {
        if self.parts.options.sources == Sources::Store || self.is_fetching || !self.is_active() {
            return;
        }
        let parts = self.parts;
        if let Some(limit) = broker::limit(parts, &self.scheduler, &mut self.gate) {
            self.is_fetching = true;
            self.requests.push(Box::pin(async move {
                broker::fetch(parts, limit).await.map(Answer::Fetched)
            }));
        }
    }

    /// Asks the store for messages if there is room. If it is too early for that, returns the right time.
    fn take(&mut self, now: Instant) -> Option<Instant> {
        let parts = self.parts;
        let time = match self.taking {
            Taking::Backlog if self.open_takes < parts.options.parallel_takes() => Some(parts.due.next(now)),
            Taking::Backlog => return None,
            _ if self.open_takes > 0 => return None,
            Taking::At(poll) => Some(parts.due.next(poll)),
            Taking::AfterSuspect => (self.scheduler.held(Source::Store).messages == 0).then_some(now),
        };
        let draining = self.scheduler.draining();
        let limit = store::limit(parts, &self.scheduler, self.open_takes).filter(|_| self.is_active());
        let Some(take) = limit.filter(|_| time.is_some_and(|time| time <= now)) else {
            self.scheduler.resume(draining);
            return limit.and(time);
        };
        parts.due.forget_until(now);
        self.open_takes += 1;
        let count = parts.shards.len();
        let shards = (0..count).map(|turn| (self.next_shard + turn) % count);
        let works =
            |shard: &usize| count == 1 || parts.shards[*shard].health.is_available() && !self.stalled.contains(shard);
        let shards = shards.filter(works).collect();
        self.requests.push(Box::pin(async move {
            Ok(Answer::Taken(take, store::take(parts, shards, take).await?, draining))
        }));
        None
    }

    fn receive(&mut self, answer: Answer<B::Receipt>) {
        match answer {
            Answer::Fetched(deliveries) => {
                self.is_fetching = false;
                let parts = self.parts;
                let has_checkpoints = self.gate.has_checkpoints();
                let jobs = deliveries.into_iter().map(|mut fetched| {
                    let position = fetched.position.take();
                    if position.is_none() || !has_checkpoints {
                        self.age_check.look_at(&fetched.message);
                    }
                    (
                        position,
                        broker::job(parts, &self.order, fetched, |receipt| parts.acks.open(receipt)),
                    )
                });
                self.gate.admit(jobs, |job| self.scheduler.add(job));
            }
            Answer::Taken(take, mut taken, draining) => {
                self.open_takes -= 1;
                let parts = self.parts;
                for shard in taken.failed.drain(..).filter(|shard| self.stalled.insert(*shard)) {
                    self.requests.push(Box::pin(async move {
                        store::take_after_outage(parts, shard, take)
                            .await
                            .map(Answer::Recovered)
                    }));
                }
                self.taking = match taken.messages.len() {
                    0 => Taking::At(Instant::now() + self.polling.pause()),
                    taken if taken < self.parts.options.take_size() => Taking::At(Instant::now()),
                    _ => Taking::Backlog,
                };
                self.next_shard = taken.shard + 1;
                self.add_taken(taken);
                self.scheduler.resume(draining);
            }
            Answer::Recovered(taken) => {
                self.stalled.remove(&taken.shard);
                self.add_taken(taken);
            }
            Answer::Released => {}
        }
    }

    /// Acts on news of a shard's checkpoints.
    fn learn(&mut self, shard: usize, news: News) -> Result<()> {
        let parts = self.parts;
        match news {
            News::Ready => self.gate.set_ready(shard),
            News::Answers(answers) => {
                let skipped = self.gate.answer(shard, &answers, |job| self.scheduler.add(job));
                let acks = skipped.into_iter().filter_map(|job| {
                    parts.counts.skipped(&job);
                    let Origin::Broker(delivery) = job.origin else {
                        return None;
                    };
                    Some((delivery, Reply::Ack, job.span))
                });
                parts.acks.reply(acks.collect());
            }
            News::Lost(messages) => {
                for (mut fetched, acked) in messages {
                    fetched.is_out_of_order &= parts.options.ordering_key.is_some();
                    self.scheduler.add(broker::job(parts, &self.order, fetched, |_| {
                        parts.acks.open_reread(acked)
                    }));
                }
            }
            News::Stop(error) => return Err(error),
        }
        Ok(())
    }

    fn add_taken(&mut self, taken: Taken) {
        for pending in taken.messages {
            let job = store::job(self.parts, taken.shard, pending);
            if job.company == Company::Alone {
                self.taking = Taking::AfterSuspect;
            }
            self.scheduler.add(job);
        }
    }

    fn finish(&mut self, finished: Finished<T>) {
        let parts = self.parts;
        if finished.turn.source == Source::Store {
            // The next messages of its keys are due now.
            parts.due.add(Duration::ZERO);
        }
        let mut followers: BTreeMap<usize, Vec<Lease>> = BTreeMap::new();
        for job in self.scheduler.finish(finished) {
            followers.entry(job.shard).or_default().push(job.message().lease());
        }
        for (shard, leases) in followers {
            self.requests.push(Box::pin(async move {
                store::release(parts, shard, leases).await.map(|()| Answer::Released)
            }));
        }
    }
}
