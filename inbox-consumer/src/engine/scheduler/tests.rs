//! Runs the scheduler with random jobs and results, and checks its invariants after each action.

use std::collections::{BTreeSet, HashSet};

use inbox_core::{Message, MessageId, PendingMessage, PendingState};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::*;
use crate::engine::job::{DeliveryNumber, JobState, Origin, ParkReason, Trust};

const MAX_PAYLOAD: usize = 40;

fn job(source: Source, key: Option<usize>, bytes: usize, batch: usize) -> Job {
    // Messages with the same key and size get the same id, so they are duplicates.
    let id = MessageId::new(format!("{key:?} {bytes}")).unwrap();
    let message = Message::new(id, vec![0; bytes]);
    let mut pending = PendingMessage::new("billing".try_into().unwrap(), message, PendingState::Waiting);
    pending.ordering_key = key.map(|key| key.to_string());
    let origin = match source {
        Source::Broker => Origin::Broker(DeliveryNumber::default()),
        Source::Store => Origin::Store,
    };
    JobState::new(pending, origin, batch, Instant::now())
}

fn options(batch: usize, concurrency: usize) -> Options {
    Options {
        batch,
        concurrency,
        prefetch_bytes: 200,
        ..Options::default()
    }
}

#[derive(Debug, Clone)]
enum Action {
    Add(Source, Option<usize>, usize),
    AddSuspect(Option<usize>, usize),
    Start,
    StoreSuspects,
    /// Ends a running batch. The fields select the batch, the job within it, and that job's outcome.
    Finish(usize, usize, Outcome),
    Wait,
    RemoveUnstarted,
}

#[derive(Debug, Clone, Copy)]
enum Outcome {
    Done,
    Split,
    Alone,
    Delay,
    Fail,
}

fn action() -> impl Strategy<Value = Action> {
    use Outcome::{Alone, Delay, Done, Fail, Split};
    let source = prop::sample::select(&[Source::Broker, Source::Store][..]);
    let outcome = prop::sample::select(&[Done, Done, Done, Split, Alone, Delay, Fail][..]);
    prop_oneof![
        6 => (source, prop::option::weighted(0.8, 0..5_usize), 0..MAX_PAYLOAD).prop_map(|(source, key, bytes)| Action::Add(source, key, bytes)),
        2 => (prop::option::weighted(0.8, 0..5_usize), 0..MAX_PAYLOAD)
            .prop_map(|(key, bytes)| Action::AddSuspect(key, bytes)),
        3 => Just(Action::Start),
        2 => Just(Action::StoreSuspects),
        3 => (0..9_usize, 0..9_usize, outcome).prop_map(|(batch, job, outcome)| Action::Finish(batch, job, outcome)),
        1 => Just(Action::Wait),
        1 => Just(Action::RemoveUnstarted),
    ]
}

struct Model {
    scheduler: Scheduler,
    options: Options,
    now: Instant,
    running: Vec<Batch>,
    /// The running batches of suspects, which occupy no worker.
    storing: Vec<Batch>,
    /// The jobs still in the scheduler, by arrival number.
    inside: BTreeMap<u64, (Source, Option<String>, Load)>,
}

impl Model {
    fn add(&mut self, source: Source, key: Option<usize>, bytes: usize) {
        self.add_job(job(source, key, bytes, self.options.batch), key, bytes);
    }

    fn add_suspect(&mut self, key: Option<usize>, bytes: usize) {
        let mut job = job(Source::Broker, key, bytes, self.options.batch);
        (job.trust, job.task) = (Trust::Suspect, Task::Park(ParkReason::Suspect));
        self.add_job(job, key, bytes);
    }

    fn add_job(&mut self, mut job: Job, key: Option<usize>, bytes: usize) {
        let source = Source::of(&job);
        let mut remaining = self.scheduler.capacity(source, 0);
        remaining -= self.scheduler.held(source);
        if remaining.messages == 0 || remaining.bytes == 0 {
            return;
        }
        let has_no_allowance = self.scheduler.delayed.is_empty();
        job.shard = key.unwrap_or(bytes) % 2;
        let facts = (source, job.pending.ordering_key.clone(), Load::of(&job));
        self.scheduler.add(job);
        self.inside.insert(self.scheduler.arrivals, facts);

        let held: Load = self
            .inside
            .values()
            .filter(|job| job.0 == source)
            .map(|job| job.2)
            .sum();
        assert_eq!(held, self.scheduler.held[source]);
        if has_no_allowance {
            assert!(
                held.messages <= self.scheduler.capacity[source].messages,
                "memory is bounded"
            );
            assert!(
                held.bytes < self.options.prefetch_bytes + MAX_PAYLOAD,
                "memory is bounded"
            );
        }
    }

    fn store_suspects(&mut self) {
        while let Some(batch) = self.scheduler.next_suspects(self.now) {
            assert!((1..=self.options.batch).contains(&batch.jobs.len()));
            for (index, job) in batch.jobs.iter().enumerate() {
                assert!(job.is_suspect() && job.shard == batch.reservation.shard);
                for (earlier, (source, key, _)) in self.inside.range(..job.arrival) {
                    let is_related = *source == Source::Broker && key.is_some() && key.as_deref() == job.key();
                    let is_before = batch.jobs[..index].iter().any(|job| job.arrival == *earlier);
                    assert!(!is_related || is_before, "a key's deliveries are stored in order");
                }
            }
            self.storing.push(batch);
        }
    }

    fn start(&mut self) {
        let Some(batch) = self.scheduler.next_batch(self.now) else {
            return;
        };
        assert!((1..=self.options.batch).contains(&batch.jobs.len()));
        let busy: HashSet<&str> = self
            .running
            .iter()
            .flat_map(|batch| &batch.jobs)
            .filter_map(|job| job.key())
            .collect();
        let claimed = self
            .running
            .iter()
            .filter(|batch| batch.reservation.source == Source::Broker);
        let claimed: HashSet<_> = claimed
            .flat_map(|batch| &batch.jobs)
            .map(|job| job.message().id)
            .collect();
        let mut before = BTreeSet::new();
        for job in &batch.jobs {
            assert!(
                self.options.batch == 1 || !claimed.contains(&job.message().id),
                "a copy waits"
            );
            assert_eq!(
                (Source::of(job), job.shard),
                (batch.reservation.source, batch.reservation.shard)
            );
            assert!(job.not_before.is_none_or(|time| time <= self.now));
            if let Some(key) = job.key() {
                assert!(!busy.contains(key), "no key is in two batches");
                for (earlier, (source, other, _)) in self.inside.range(..job.arrival) {
                    let is_related = *source == batch.reservation.source && other.as_deref() == Some(key);
                    assert!(!is_related || before.contains(earlier), "the order of a key is kept");
                }
            }
            before.insert(job.arrival);
        }
        self.running.push(batch);
        assert!(self.running.len() <= self.options.concurrency);
        let all: Vec<&Job> = self.running.iter().flat_map(|batch| &batch.jobs).collect();
        assert!(all.len() == 1 || all.iter().all(|job| job.batch_limit != BatchLimit::Alone));
    }

    fn finish(&mut self, batch: usize, job: usize, outcome: Outcome) {
        let Some(index) = batch.checked_rem(self.running.len() + self.storing.len()) else {
            return;
        };
        let Batch { mut jobs, reservation } = match index.checked_sub(self.running.len()) {
            Some(index) => self.storing.remove(index),
            None => self.running.remove(index),
        };
        let chosen = job % jobs.len();
        let mut finished = FinishedBatch::new(reservation, Duration::from_millis(job as u64));
        let mut left: Vec<u64> = Vec::new();
        let mut blocked = None;
        match (outcome, finished.reservation.source) {
            (Outcome::Done, _) => left.extend(jobs.drain(..).map(|job| job.arrival)),
            (Outcome::Split, _) => jobs[chosen].batch_limit = BatchLimit::AtMost(1),
            (Outcome::Alone, _) => jobs[chosen].batch_limit = BatchLimit::Alone,
            (Outcome::Delay, _) => jobs[chosen].not_before = Some(self.now + Duration::from_secs(1)),
            (Outcome::Fail, Source::Broker) => jobs[chosen].task = Task::Park(ParkReason::Dead),
            (Outcome::Fail, Source::Store) => {
                let failed = jobs.remove(chosen);
                left.push(failed.arrival);
                blocked = failed.pending.ordering_key.clone().zip(Some(failed.arrival));
                finished.unsettled.extend(KeyPosition::of(&failed));
            }
        }
        finished.requeued = jobs;
        left.extend(self.scheduler.finish(finished).iter().map(|job| job.arrival));
        for arrival in left {
            assert!(self.inside.remove(&arrival).is_some(), "a job leaves once");
        }
        if let Some((key, arrival)) = blocked {
            let mut later = self.inside.range(arrival..);
            assert!(!later.any(|(_, job)| job.0 == Source::Store && job.1.as_ref() == Some(&key)));
        }
    }

    fn remove_unstarted(&mut self) {
        let removed = self.scheduler.remove_unstarted();
        for job in &removed {
            assert!(self.inside.remove(&job.arrival).is_some(), "a job leaves once");
        }
        for key in removed.iter().filter_map(|job| job.key()) {
            let mut left = self.inside.values();
            assert!(!left.any(|job| job.0 == Source::Store && job.1.as_deref() == Some(key)));
        }
    }

    fn wait(&mut self) {
        self.now += Duration::from_secs(1);
        let draining = self.scheduler.draining();
        self.scheduler.resume(draining);
    }
}

#[test]
fn invariants_hold_for_random_jobs_and_results() {
    let config = Config {
        failure_persistence: None,
        ..Config::default()
    };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let cases = (1..6_usize, 1..5_usize, prop::collection::vec(action(), 0..300));
    let result = runner.run(&cases, |(batch, concurrency, actions)| {
        let options = options(batch, concurrency);
        let mut model = Model {
            scheduler: Scheduler::new(&options),
            options,
            now: Instant::now(),
            running: Vec::new(),
            storing: Vec::new(),
            inside: BTreeMap::new(),
        };
        for action in actions {
            match action {
                Action::Add(source, key, bytes) => model.add(source, key, bytes),
                Action::AddSuspect(key, bytes) => model.add_suspect(key, bytes),
                Action::Start => model.start(),
                Action::StoreSuspects => model.store_suspects(),
                Action::Finish(batch, job, outcome) => model.finish(batch, job, outcome),
                Action::Wait => model.wait(),
                Action::RemoveUnstarted => model.remove_unstarted(),
            }
        }
        // Check for starvation: the remaining jobs must finish even though both sources keep adding new ones.
        let last = model.scheduler.arrivals;
        for round in 0..20 * model.inside.len() + 100 {
            model.add(Source::Broker, Some(round % 5), 0);
            model.add(Source::Store, None, 0);
            model.wait();
            model.store_suspects();
            while !model.storing.is_empty() {
                model.finish(model.running.len(), 8, Outcome::Done);
            }
            model.start();
            model.finish(0, 8, Outcome::Done);
        }
        assert_eq!(model.inside.range(..=last).count(), 0, "nothing starves");
        for _ in 0..=model.inside.len() {
            model.store_suspects();
            model.start();
            model.finish(0, 1, Outcome::Done);
            model.wait();
        }
        assert!(
            model.inside.is_empty() && model.scheduler.keys.is_empty(),
            "every job and key leaves"
        );
        Ok(())
    });
    result.unwrap();
}

#[test]
fn slow_retries_get_half_of_the_time() {
    let mut scheduler = Scheduler::new(&options(1, 1));
    let mut time = BySource::<u64>::default();
    for _ in 0..1_010 {
        for source in [Source::Broker, Source::Store] {
            scheduler.add(job(source, None, 0, 1));
        }
        let reservation = scheduler.next_batch(Instant::now()).unwrap().reservation;
        let seconds = if reservation.source == Source::Store { 100 } else { 1 };
        time[reservation.source] += seconds;
        scheduler.finish(FinishedBatch::new(reservation, Duration::from_secs(seconds)));
    }
    assert_eq!((time[Source::Broker], time[Source::Store]), (1_000, 1_000));
}

#[test]
fn only_parking_shares_a_transaction_while_batches_are_disabled() {
    for (reason, expected) in [(None, 1), (Some(ParkReason::Throttled), 3)] {
        let mut scheduler = Scheduler::new(&options(3, 1));
        scheduler.allow_batches(false);
        for bytes in 0..3 {
            let mut job = job(Source::Broker, None, bytes, 3);
            job.task = reason.map_or(Task::Handle, Task::Park);
            scheduler.add(job);
        }
        assert_eq!(scheduler.next_batch(Instant::now()).unwrap().jobs.len(), expected);
    }
}

#[test]
fn jobs_behind_a_delayed_one_are_limited() {
    let mut scheduler = Scheduler::new(&options(1, 1));
    let mut delayed = job(Source::Broker, Some(0), 0, 1);
    delayed.not_before = Some(Instant::now() + Duration::from_secs(1));
    scheduler.add(delayed);
    for _ in 0..2 * DELAYED_ALLOWANCE.messages {
        if scheduler.capacity(Source::Broker, 0).messages > scheduler.held(Source::Broker).messages {
            scheduler.add(job(Source::Broker, Some(0), 0, 1));
        }
    }
    assert_eq!(scheduler.held[Source::Broker].messages, DELAYED_ALLOWANCE.messages + 2);
}

#[test]
fn key_that_finishes_during_a_take_runs_the_taken_jobs() {
    let (mut scheduler, now) = (Scheduler::new(&options(1, 1)), Instant::now());
    scheduler.add(job(Source::Store, Some(1), 1, 1));
    let first = scheduler.next_batch(now).unwrap();
    let before_take = scheduler.draining();
    scheduler.finish(FinishedBatch::new(first.reservation, Duration::ZERO));
    scheduler.add(job(Source::Store, Some(1), 2, 1));
    scheduler.resume(before_take);
    assert!(scheduler.next_batch(now).is_none());
    scheduler.resume_refilled();
    assert!(scheduler.next_batch(now).is_some());
}
