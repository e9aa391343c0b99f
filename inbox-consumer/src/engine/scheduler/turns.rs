//! [`Turns`]: the ready jobs of one source and shard, with a queue for each priority and tenant.

use std::collections::VecDeque;

use inbox_core::Priority;

use super::census::Census;
use super::ready::{Entry, Key, Ready};
use crate::engine::job::Job;
use crate::engine::job::class::{Class, Tenant};

/// The most jobs that one tenant may have running when another of its jobs starts, by the priority of that job.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shares(pub(crate) [usize; Priority::ALL.len()]);

impl Shares {
    pub(crate) const UNLIMITED: Self = Self([usize::MAX; Priority::ALL.len()]);
}

/// Decides which tenants may start a job from the store.
pub(super) struct Admission<'a> {
    pub(super) census: &'a Census,
    pub(super) shares: Shares,
    pub(super) tenant_limit: Option<usize>,
}

impl Admission<'_> {
    /// Returns how many jobs the queue's tenant is running, unless it must not start another.
    fn running(&self, queue: &Queue) -> Option<usize> {
        let running = self.census.of_tenant(queue.tenant).running();
        let limit = queue.tenant.limit(self.tenant_limit);
        (running < self.shares.0[queue.priority as usize] && limit.is_none_or(|limit| running < limit))
            .then_some(running)
    }
}

/// Where the next entry is. Valid until the next change.
#[derive(Debug, Clone, Copy)]
pub(super) enum Position {
    Isolated,
    Queue(usize),
}

struct Queue {
    priority: Priority,
    tenant: Tenant,
    /// When the queue was last served or else created, as a value of [`Turns::turn`].
    turn: u64,
    /// Never empty.
    ready: Ready,
}

#[derive(Default)]
pub(super) struct Turns {
    queues: Vec<Queue>,
    turn: u64,
    len: usize,
    /// Entries that go before all others, because their job must run alone. If other jobs started between two of them,
    /// every route would also have to wait for those jobs to finish.
    isolated: VecDeque<Entry<Job>>,
}

impl Turns {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn has_isolated(&self) -> bool {
        !self.isolated.is_empty()
    }

    pub(super) fn insert_isolated(&mut self, entry: Entry<Job>) {
        self.len += 1;
        self.isolated.push_back(entry);
    }

    pub(super) fn insert(&mut self, Class { priority, tenant, .. }: Class, rank: u64, entry: Entry<Job>) {
        let found = (self.queues.iter()).position(|queue| (queue.priority, queue.tenant) == (priority, tenant));
        let index = found.unwrap_or_else(|| {
            self.turn += 1;
            self.queues.push(Queue {
                priority,
                tenant,
                turn: self.turn,
                ready: Ready::default(),
            });
            self.queues.len() - 1
        });
        self.len += 1;
        self.queues[index].ready.insert(rank, entry);
    }

    /// Finds the entry for the next free worker: the highest priority, then the tenant with the fewest running jobs,
    /// then the one whose last turn is longest ago. Without `admission`, no tenant has running jobs.
    ///
    /// Also returns a value by which to compare the entry with those of other shards. The least goes first.
    pub(super) fn next(&self, admission: Option<&Admission>) -> Option<(Position, (Priority, usize, u64))> {
        if !self.isolated.is_empty() {
            return Some((Position::Isolated, (Priority::High, 0, 0)));
        }
        let admitted = self.queues.iter().enumerate().filter_map(|(index, queue)| {
            let running = admission.map_or(Some(0), |admission| admission.running(queue))?;
            Some((queue.priority, running, queue.turn, index))
        });
        let (priority, running, _, index) = admitted.min()?;
        Some((
            Position::Queue(index),
            (priority, running, self.queues[index].ready.first_rank()?),
        ))
    }

    pub(super) fn get_mut(&mut self, position: Position) -> Option<Entry<&mut Job, &Key>> {
        match position {
            Position::Isolated => self.isolated.front_mut().map(|entry| match entry {
                Entry::Job(job) => Entry::Job(job),
                Entry::Key(key) => Entry::Key(&*key),
            }),
            Position::Queue(index) => self.queues[index].ready.first_mut(),
        }
    }

    pub(super) fn remove(&mut self, position: Position) -> Option<Entry<Job>> {
        self.len -= 1;
        let Position::Queue(index) = position else {
            return self.isolated.pop_front();
        };
        self.turn += 1;
        let queue = &mut self.queues[index];
        queue.turn = self.turn;
        let entry = queue.ready.pop();
        if queue.ready.first_rank().is_none() {
            self.queues.swap_remove(index);
        }
        entry
    }

    /// Removes the entry that would be next if no job were running.
    pub(super) fn pop(&mut self) -> Option<Entry<Job>> {
        let (position, _) = self.next(None)?;
        self.remove(position)
    }
}
