//! [`Server`]: the logs, the subscriptions and the clients of a broker of either kind.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::{Duration, SystemTime};

use inbox_consumer::broker::LogProgress;
use inbox_core::ErrorKind;
use inbox_core::MessageId;
use tokio::time::Instant;

use super::log::{Entry, PartitionLog};
use super::owned::{Offset, Ownership};
use super::shared::{Delivery, Durable};
use crate::setting::Kind;

/// A crashed member keeps its partitions for this long.
const SESSION_TIMEOUT: Duration = Duration::from_secs(3);

/// What the server has on its disk. With another volume, it has other logs of the same names.
#[derive(Default)]
struct Volume {
    logs: Vec<PartitionLog>,
    durables: BTreeMap<String, Durable>,
    offsets: BTreeMap<(String, usize), Offset>,
}

struct Client {
    subscription: String,
    /// It reads the partitions below this one.
    partitions: usize,
    database: Option<String>,
    ownerships: BTreeMap<usize, Ownership>,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Connected,
    Member,
    Crashed(Instant),
    Closed,
}

/// What only scripted tests ask of a broker.
#[derive(Default)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Quirks {
    /// A member has its partitions before its first fetch.
    pub assigns_at_once: bool,
    /// Each fetch is empty.
    pub delivers_nothing: bool,
    /// Acks seem to work, but do not count.
    pub drops_acks: bool,
    /// An owner's acks count, but its offset stays, as between two commits of a client.
    pub delays_commits: bool,
    /// The error with which each request to read a log again fails at once.
    pub read_refusal: Option<ErrorKind>,
    /// It reports the number of deliveries, as a JetStream does whose subscriptions can be reset without a record.
    pub counts_deliveries: bool,
    /// Its clients say what they read.
    pub names_sources: bool,
}

pub struct Server {
    pub(super) kind: Kind,
    pub quirks: Quirks,
    volume: Volume,
    spare: Volume,
    clients: Vec<Client>,
    /// The client and the tenure, by subscription and partition.
    owners: BTreeMap<(String, usize), (usize, u64)>,
    last_tenure: u64,
    pub(super) down_until: Instant,
    /// Reading these partitions again fails after a long time, although they deliver.
    pub unreadable: BTreeSet<usize>,
    /// The same for single positions, by partition.
    pub damaged: BTreeSet<(usize, u64)>,
    pub hides_start: bool,
    /// Members get no partition before this time.
    pub assigns_from: Instant,
    /// The clients with lower numbers are [stalled](Self::stall_clients).
    stalled_clients: usize,
    mirrors: usize,
    /// What each read of the log takes, beside the network.
    pub reading_time: Duration,
}

impl Server {
    pub(super) fn new(kind: Kind, partitions: usize) -> Self {
        let mut server = Self {
            kind,
            quirks: Quirks::default(),
            volume: Volume::default(),
            spare: Volume::default(),
            clients: Vec::new(),
            owners: BTreeMap::new(),
            last_tenure: 0,
            down_until: Instant::now(),
            unreadable: BTreeSet::new(),
            damaged: BTreeSet::new(),
            hides_start: false,
            assigns_from: Instant::now(),
            stalled_clients: 0,
            mirrors: 0,
            reading_time: Duration::ZERO,
        };
        (0..partitions).for_each(|_| server.add_partition());
        server
    }

    pub fn logs(&mut self) -> &mut [PartitionLog] {
        &mut self.volume.logs
    }

    pub fn add_partition(&mut self) {
        self.volume.logs.push(PartitionLog::default());
        self.spare.logs.push(PartitionLog::default());
        self.rebalance(false);
    }

    pub fn append(&mut self, serial: usize, order: usize, partition: usize, published_at: SystemTime) -> Entry {
        let log = &mut self.volume.logs[partition];
        let entry = Entry {
            serial,
            order,
            partition,
            position: log.end(),
            published_at,
            shows_time: true,
            subject: if order % 3 == 0 { "a" } else { "b" },
        };
        log.entries.push(Some(entry));
        entry
    }

    /// Creates a subscription again, as an operator does.
    pub fn move_to(&mut self, subscription: &str, partition: usize, position: u64) {
        let key = (subscription.to_owned(), partition);
        // Nobody moves a subscription back to a message that stops it.
        self.damaged
            .retain(|damaged| *damaged < (partition, position) || partition < damaged.0);
        if self.kind == Kind::Owned {
            self.volume.offsets.insert(key.clone(), Offset::moved_to(position));
            self.owners.remove(&key);
            return self.rebalance(false);
        }
        let (tenure, filter) = (self.tenure(), self.durable(subscription).filter);
        *self.durable(subscription) = Durable::new(tenure, position, filter);
    }

    pub fn floor(&mut self, subscription: &str, partition: usize) -> u64 {
        match self.kind {
            Kind::Owned => self.offset(subscription, partition).position,
            Kind::Shared | Kind::WorkQueue => self.durable(subscription).floor(),
        }
    }

    pub fn is_drained(&mut self, subscription: &str, partition: usize) -> bool {
        if self.kind == Kind::Owned {
            return self.floor(subscription, partition) == self.volume.logs[partition].end();
        }
        self.durable(subscription);
        self.volume.durables[subscription].is_drained(&self.volume.logs[0])
    }

    pub fn durable(&mut self, subscription: &str) -> &mut Durable {
        if !self.volume.durables.contains_key(subscription) {
            let durable = Durable::new(self.tenure(), 0, "");
            self.volume.durables.insert(subscription.into(), durable);
        }
        self.volume.durables.get_mut(subscription).unwrap()
    }

    pub fn filter(&mut self, subscription: &str) -> &'static str {
        if self.kind == Kind::Owned {
            ""
        } else {
            self.durable(subscription).filter
        }
    }

    /// Returns the messages that a rewind to the start would deliver.
    pub fn deliverable(&mut self, subscription: &str, partition: usize) -> Vec<Entry> {
        let filter = self.filter(subscription);
        let entries = self.volume.logs[partition].entries.iter().flatten();
        entries.filter(|entry| entry.is_selected_by(filter)).copied().collect()
    }

    /// Gives the logs other names, under which nobody has read them.
    pub fn mirror(&mut self) {
        self.mirrors += 1;
        self.damaged.clear();
        for volume in [&mut self.volume, &mut self.spare] {
            volume.durables.clear();
            volume.offsets.clear();
        }
    }

    pub(super) fn name_of(&self, partition: usize) -> String {
        format!("{partition}{}", "m".repeat(self.mirrors))
    }

    /// Starts with the other volume.
    pub fn swap_volume(&mut self, downtime: Duration) {
        mem::swap(&mut self.volume, &mut self.spare);
        self.damaged.clear();
        self.restart(downtime);
    }

    /// Loses the end of a log, as in a power failure. The subscriptions stay where they are, unless an owner notices.
    pub fn cut(&mut self, partition: usize, end: u64, downtime: Duration) -> Vec<Entry> {
        for key in self.owners.keys().filter(|(_, owned)| *owned == partition) {
            if let Some(offset) = self.volume.offsets.get_mut(key).filter(|offset| end < offset.position) {
                *offset = Offset::moved_to(end);
            }
        }
        self.volume
            .durables
            .values_mut()
            .for_each(|durable| drop(durable.open.split_off(&end)));
        self.damaged
            .retain(|(damaged, position)| *damaged != partition || *position < end);
        self.restart(downtime);
        let lost = self.volume.logs[partition]
            .entries
            .split_off(usize::try_from(end).unwrap());
        lost.into_iter().flatten().collect()
    }

    /// Keeps the existing clients from fetching, and so from noticing a rebalance, as a long backoff does.
    pub fn stall_clients(&mut self) {
        self.stalled_clients = self.clients.len();
    }

    pub const fn resume_clients(&mut self) {
        self.stalled_clients = 0;
    }

    pub fn restart(&mut self, downtime: Duration) {
        self.down_until = Instant::now() + downtime;
        self.rebalance(true);
    }

    /// Gives each partition an owner. If it `is_eager`, each gets a new tenure.
    pub fn rebalance(&mut self, is_eager: bool) {
        let earlier = mem::take(&mut self.owners);
        let subscriptions: BTreeSet<_> = self.clients.iter().map(|one| one.subscription.clone()).collect();
        for subscription in subscriptions
            .into_iter()
            .filter(|_| self.kind == Kind::Owned)
            .collect::<Vec<_>>()
        {
            for partition in 0..self.volume.logs.len() {
                let is_member = |one: &Client| matches!(one.state, State::Member | State::Crashed(_));
                let reads = |one: &Client| one.subscription == subscription && partition < one.partitions;
                let members =
                    (0..self.clients.len()).filter(|at| is_member(&self.clients[*at]) && reads(&self.clients[*at]));
                let members: Vec<usize> = members.collect();
                let Some(&owner) = members.iter().rev().cycle().nth(partition) else {
                    continue;
                };
                let key = (subscription.clone(), partition);
                let kept = earlier.get(&key).filter(|(client, _)| *client == owner && !is_eager);
                let ownership = kept.copied().unwrap_or_else(|| (owner, self.tenure()));
                self.owners.insert(key, ownership);
            }
        }
    }

    pub(super) fn connect(&mut self, subscription: &str, partitions: usize) -> usize {
        self.clients.push(Client {
            subscription: subscription.into(),
            partitions,
            database: None,
            ownerships: BTreeMap::new(),
            state: State::Connected,
        });
        let client = self.clients.len() - 1;
        if self.quirks.assigns_at_once && self.kind == Kind::Owned {
            self.join(client);
        }
        client
    }

    pub(super) fn work_for(&mut self, client: usize, database: Option<&str>) {
        self.clients[client].database = database.map(Into::into);
    }

    pub(super) fn crash(&mut self, client: usize) {
        let state = &mut self.clients[client].state;
        if *state == State::Member {
            *state = State::Crashed(Instant::now());
        }
    }

    /// If the request `arrives`, it commits and leaves its group.
    pub(super) fn close(&mut self, client: usize, arrives: bool) {
        if arrives && self.clients[client].state == State::Member {
            self.commit(client);
        }
        let client = &mut self.clients[client];
        client.state = State::Closed;
        client.ownerships.values_mut().for_each(|one| one.is_over = true);
        self.rebalance(false);
    }

    pub(super) fn deliver(&mut self, client: usize, limit: usize) -> Vec<Delivery> {
        if self.quirks.delivers_nothing || client < self.stalled_clients {
            return Vec::new();
        }
        if self.kind != Kind::Owned {
            let subscription = self.clients[client].subscription.clone();
            self.durable(&subscription);
            let (durable, log) = (
                self.volume.durables.get_mut(&subscription).unwrap(),
                &self.volume.logs[0],
            );
            return std::iter::from_fn(|| durable.deliver(log)).take(limit).collect();
        }
        if Instant::now() < self.assigns_from {
            return Vec::new();
        }
        self.join(client);
        let (mut deliveries, mut had) = (Vec::new(), None);
        while had.replace(deliveries.len()) != Some(deliveries.len()) {
            for (partition, ownership) in self.clients[client]
                .ownerships
                .iter_mut()
                .filter(|(_, one)| !one.is_over)
            {
                if deliveries.len() < limit {
                    deliveries.extend(ownership.deliver(&self.volume.logs[*partition]));
                }
            }
        }
        self.commit(client);
        deliveries
    }

    /// Tells a client which partitions it has.
    fn join(&mut self, client: usize) {
        let mut has_changed = mem::replace(&mut self.clients[client].state, State::Member) != State::Member;
        for other in &mut self.clients {
            if matches!(other.state, State::Crashed(time) if time.elapsed() > SESSION_TIMEOUT) {
                (other.state, has_changed) = (State::Closed, true);
            }
        }
        let Client {
            subscription,
            ownerships,
            ..
        } = &self.clients[client];
        let is_overtaken =
            |(partition, one): &(&usize, &Ownership)| !one.is_over && one.is_overtaken(&self.volume.logs[**partition]);
        for (partition, _) in ownerships.iter().filter(is_overtaken) {
            has_changed |= self.owners.remove(&(subscription.clone(), *partition)).is_some();
        }
        if has_changed {
            self.rebalance(false);
        }
        let own = &mut self.clients[client];
        for (partition, log) in self.volume.logs.iter().enumerate() {
            let key = (own.subscription.clone(), partition);
            let tenure = self
                .owners
                .get(&key)
                .filter(|(owner, _)| *owner == client)
                .map(|(_, tenure)| *tenure);
            match (tenure, own.ownerships.get_mut(&partition)) {
                (Some(tenure), Some(ownership)) if ownership.tenure == tenure => {}
                (Some(tenure), _) => {
                    let found = self
                        .volume
                        .offsets
                        .entry(key)
                        .or_insert_with(|| Offset::moved_to(log.start));
                    (own.ownerships).insert(partition, Ownership::new(tenure, found, log));
                }
                (None, ownership) => ownership.into_iter().for_each(|one| one.is_over = true),
            }
        }
    }

    pub(super) fn commit(&mut self, client: usize) {
        if self.quirks.delays_commits {
            return;
        }
        let own = &mut self.clients[client];
        for (partition, ownership) in &mut own.ownerships {
            let key = (own.subscription.clone(), *partition);
            if self.owners.get(&key) == Some(&(client, ownership.tenure)) {
                self.volume.offsets.insert(key, ownership.commit());
            }
        }
    }

    pub(super) fn compare_id(&mut self, client: usize, entry: Entry, id: MessageId) {
        if let Some(ownership) = self.clients[client].ownerships.get_mut(&entry.partition) {
            ownership.compare_id(entry.position, id);
        }
    }

    /// Returns whether the ack counts. An owner's does so with its next commit.
    pub(super) fn ack(&mut self, client: usize, entry: Entry, id: MessageId, tenure: u64) -> bool {
        if self.quirks.drops_acks {
            return false;
        }
        let subscription = self.clients[client].subscription.clone();
        if self.kind == Kind::Owned {
            let is_owner = self.owners.get(&(subscription, entry.partition)) == Some(&(client, tenure));
            let database = self.clients[client].database.clone();
            let ownership = self.ownership(client, entry.partition, tenure);
            return ownership.is_some_and(|one| one.ack(entry.position, id, database.as_deref())) && is_owner;
        }
        let is_same = self.volume.logs[0].at(entry.position) == Some(entry);
        let durable = self.durable(&subscription);
        let counts = is_same && durable.tenure == tenure && durable.open.remove(&entry.position).is_some();
        if counts && self.kind == Kind::WorkQueue {
            self.volume.logs[0].delete(entry.position);
        }
        counts
    }

    pub(super) fn postpone(&mut self, client: usize, entry: Entry, tenure: u64, due: Instant) {
        if self.kind == Kind::Owned {
            let ownership = self.ownership(client, entry.partition, tenure);
            return ownership
                .into_iter()
                .for_each(|one| _ = one.open.entry(entry.position).and_modify(|at| *at = Some(due)));
        }
        let durable = self.durable(&self.clients[client].subscription.clone());
        if let Some(open) = durable
            .open
            .get_mut(&entry.position)
            .filter(|_| durable.tenure == tenure)
        {
            open.0 = due;
        }
    }

    pub(super) fn ownership(&mut self, client: usize, partition: usize, tenure: u64) -> Option<&mut Ownership> {
        let ownership = self.clients[client].ownerships.get_mut(&partition)?;
        (ownership.tenure == tenure && !ownership.is_over).then_some(ownership)
    }

    pub(super) fn progress(&mut self, client: usize) -> Vec<LogProgress> {
        let Client {
            subscription,
            ownerships,
            state,
            database,
            ..
        } = &self.clients[client];
        if self.kind == Kind::Owned {
            return ownerships
                .iter()
                .map(|(partition, one)| one.progress(self.name_of(*partition), database.as_deref()))
                .collect();
        }
        let is_over = *state == State::Closed;
        let (subscription, name) = (subscription.clone(), self.name_of(0));
        let mut progress = self.durable(&subscription).progress(name, is_over);
        progress.since = progress.since.filter(|_| !self.hides_start);
        progress.deliveries = progress.last_number.filter(|_| self.quirks.counts_deliveries);
        vec![progress]
    }

    fn offset(&self, subscription: &str, partition: usize) -> Offset {
        let found = self.volume.offsets.get(&(subscription.to_owned(), partition));
        found.cloned().unwrap_or_default()
    }

    const fn tenure(&mut self) -> u64 {
        self.last_tenure += 1;
        self.last_tenure
    }
}
