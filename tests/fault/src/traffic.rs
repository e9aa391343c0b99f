//! The producer and the operator, who work beside the consumers.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use fastrand::Rng;
use futures_util::future::try_join_all;
use inbox::{BoxError, Inbox, Key, MessageId, PendingMessage, PendingState, Purge};
use tokio::sync::RwLockReadGuard;
use tokio::time::{MissedTickBehavior, sleep};

use crate::arguments::{Arguments, Fault};
use crate::broker::Client;
use crate::check::{DeadLetter, Observed, Published};
use crate::clock::LONGEST_STEP;
use crate::database::Database;
use crate::ledger::{Ledger, inboxes, outboxes};
use crate::losses::Losses;
use crate::wait::{PATIENCE, insist};
use crate::workload::{DUPLICATE_WINDOW, Event, Group, Topic, id_of};

/// Messages are published this many at a time, so that consumers have batches and run handlers concurrently.
const BURST: u32 = 5;

/// The number of bursts before the faults. Their records are the first to be purged.
const OPENING: u32 = 2;

/// The producer pauses if a group is this many seconds of messages behind. On a slow machine, most messages would
/// otherwise be processed after the faults.
const MAX_LAG: u64 = 30;

/// Without checkpoints, nothing brings back an acknowledged message, so the test need not wait long for its effect.
const PATIENCE_WITHOUT_CHECKPOINTS: Duration = Duration::from_secs(10);

pub(crate) struct Traffic<S> {
    groups: [Group; 2],
    /// Set if records are purged while the broker still has their messages.
    short_retention: Option<Duration>,
    /// Set if the run loses commits or offsets.
    losses: Option<Losses>,
    has_checkpoints: bool,
    /// How much too old a record can look, because the clock was behind at its claim and is ahead at the purge.
    clock_error: Duration,
    /// One per service.
    databases: Vec<Database<S>>,
    client: Box<dyn Client>,
    /// The events, each with a time before it was first sent.
    sent: RefCell<Vec<(Published, Instant)>>,
    /// The position that each group of the orders had acknowledged when the operator last looked.
    acknowledged: RefCell<HashMap<Group, u64>>,
    /// The waiting messages that the operator has retried. Doing so again and again would keep them at their first attempt.
    hurried: RefCell<HashSet<Key>>,
    /// This many of the first events can never arrive again, so their records may be purged.
    forgotten: Cell<usize>,
    pub(crate) duplicates: Cell<u64>,
    pub(crate) retried: Cell<u64>,
    pub(crate) purged: Cell<u64>,
}

impl<S: Ledger> Traffic<S> {
    pub(crate) fn new(
        arguments: &Arguments,
        databases: Vec<Database<S>>,
        client: Box<dyn Client>,
        losses: &Losses,
    ) -> Self {
        Self {
            groups: arguments.groups(),
            short_retention: arguments.retention(0),
            losses: arguments.needs_checkpoints().then(|| losses.clone()),
            has_checkpoints: !arguments.no_checkpoints,
            clock_error: if arguments.wants(Fault::StepClock) {
                2 * LONGEST_STEP
            } else {
                Duration::ZERO
            },
            databases,
            client,
            sent: RefCell::default(),
            acknowledged: RefCell::default(),
            hurried: RefCell::default(),
            forgotten: Cell::new(0),
            duplicates: Cell::new(0),
            retried: Cell::new(0),
            purged: Cell::new(0),
        }
    }

    pub(crate) async fn shards(&self, group: Group) -> RwLockReadGuard<'_, Vec<S>> {
        self.databases[group.service()].shards().await
    }

    pub(crate) fn published(&self) -> Vec<Published> {
        self.sent.borrow().iter().map(|(published, _)| *published).collect()
    }

    /// Returns the groups that process the orders.
    fn readers(&self) -> Vec<Group> {
        let is_reader = |group: &Group| group.topic() == Topic::Orders;
        self.groups.into_iter().filter(is_reader).collect()
    }

    /// Returns how many records are missing although their orders can still arrive. The number of purged records does not
    /// show that, because it includes canaries.
    pub(crate) async fn purged_too_early(&self) -> Result<u64, BoxError> {
        let mut missing = 0;
        for group in self.readers() {
            let inboxes = inboxes(&self.shards(group).await, group)?;
            for published in &self.published()[self.forgotten.get()..] {
                let id = MessageId::new(id_of(published.event.number))?;
                let records = insist(async || try_join_all(inboxes.iter().map(|inbox| inbox.find(id))).await).await?;
                missing += u64::from(records.iter().all(Option::is_none));
            }
        }
        Ok(missing)
    }

    /// Publishes the first events, and waits until they are finished. Returns the last position.
    pub(crate) async fn open(&self, rng: &mut Rng) -> Result<u64, BoxError> {
        let mut end = 0;
        for _ in 0..OPENING {
            end = self.publish_burst(rng).await?;
        }
        try_join_all(self.readers().into_iter().map(|group| self.drain(group, end))).await?;
        Ok(end)
    }

    /// Makes it as if all events so far had been a day ago: the broker no longer has them, the producer does not repeat
    /// them, and their records are old. No consumer may be running, because it could still hold a delivery.
    pub(crate) async fn let_a_day_pass(&self, end: u64) -> Result<(), BoxError> {
        let readers = self.readers();
        insist(async || self.client.clear(&readers, end).await).await?;
        self.forgotten.set(self.sent.borrow().len());
        for group in readers {
            for shard in self.shards(group).await.iter() {
                insist(async || shard.age_records(group).await).await?;
            }
        }
        Ok(())
    }

    /// Publishes events, and a fifth of them again. Returns the last position, which is that of a new event.
    pub(crate) async fn produce(
        &self,
        rate: NonZeroU32,
        mut rng: Rng,
        is_over: impl Fn() -> bool,
    ) -> Result<u64, BoxError> {
        let mut bursts = tokio::time::interval(Duration::from_secs(BURST.into()) / rate.get());
        bursts.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut position = 0;
        while !is_over() {
            bursts.tick().await;
            if self
                .acknowledged
                .borrow()
                .values()
                .any(|done| position > done + MAX_LAG * u64::from(rate.get()))
            {
                continue;
            }
            position = self.publish_burst(&mut rng).await?;
        }
        Ok(position)
    }

    /// Returns the last position.
    async fn publish_burst(&self, rng: &mut Rng) -> Result<u64, BoxError> {
        let mut position = 0;
        for _ in 0..BURST {
            let count = self.sent.borrow().len();
            let recent = count.saturating_sub(DUPLICATE_WINDOW).max(self.forgotten.get())..count;
            // A fault could delay the second copy beyond a short retention.
            if self.short_retention.is_none() && !recent.is_empty() && rng.u8(..5) == 0 {
                let (original, _) = self.sent.borrow()[rng.usize(recent)];
                self.publish(original.event).await?;
                add(&self.duplicates, 1);
            }
            let event = Event::new(count.try_into()?, rng);
            let start = Instant::now();
            position = self.publish(event).await?;
            self.sent.borrow_mut().push((Published { event, position }, start));
            self.losses
                .iter()
                .for_each(|losses| losses.note_published(event.number));
        }
        Ok(position)
    }

    /// Waits for the broker's confirmation, so that the stream has the events in the order of their numbers.
    async fn publish(&self, event: Event) -> Result<u64, BoxError> {
        let note = |error: &BoxError| tracing::info!("{} may be published twice: {error}", id_of(event.number));
        let position = insist(async || self.client.publish(event).await.inspect_err(note)).await?;
        tracing::info!(position, event.key, "published {}", id_of(event.number));
        Ok(position)
    }

    /// Returns the position up to which all subscriptions of a group have acknowledged everything. The positions of
    /// invoices are unknown, so for them it is all or nothing.
    async fn acknowledged(&self, group: Group) -> Result<u64, BoxError> {
        let mut position = u64::MAX;
        for name in group.subscriptions() {
            match group.topic() {
                Topic::Orders => position = position.min(self.client.acknowledged(name).await?),
                Topic::Invoices if self.client.is_drained(name).await? => {}
                Topic::Invoices => return Ok(0),
            }
        }
        Ok(position)
    }

    /// Retries and purges until the future is dropped. Without `may_expire`, it only purges the records of the opening.
    pub(crate) async fn operate(&self, may_expire: bool) -> ! {
        loop {
            for group in self.groups {
                sleep(Duration::from_secs(1)).await;
                if let Err(error) = self.retry_and_purge(group, may_expire).await {
                    tracing::info!("the operator will try again: {error}");
                }
            }
        }
    }

    async fn retry_and_purge(&self, group: Group, may_expire: bool) -> Result<(), BoxError> {
        let acknowledged = self.acknowledged(group).await?;
        let has_positions = group.topic() == Topic::Orders;
        if has_positions {
            self.acknowledged.borrow_mut().insert(group, acknowledged);
        }
        let shards = self.shards(group).await;
        if let Some(losses) = self.losses.as_ref().filter(|_| group.is_ordered()) {
            let effects = try_join_all(shards.iter().map(|shard| shard.effects(group))).await?;
            losses.note_effects(group.service(), &effects.concat());
        }
        for inbox in inboxes(&shards, group)? {
            let mut wanted = inbox.list_pending(PendingState::Waiting, None, 1).await?;
            wanted.retain(|pending| self.hurried.borrow_mut().insert(pending.key()));
            wanted.extend(dead_letters(&inbox).await?);
            for pending in wanted.into_iter().filter(|pending| !pending.may_have_effects()) {
                if inbox.retry_checked(pending.message.id).await? {
                    let id = pending.message.original_id;
                    tracing::info!(group = group.name(), ?pending.state, pending.error, "the operator retried {id}");
                    add(&self.retried, 1);
                }
            }
            if has_positions {
                let expired = if may_expire { self.expire().await? } else { 0 };
                add(&self.purged, self.purge(&inbox, expired).await?);
            }
        }
        Ok(())
    }

    async fn purge(&self, inbox: &Inbox<S>, expired: u64) -> inbox::Result<u64> {
        if let Some(retention) = self.short_retention {
            return inbox.purge(retention).await;
        }
        let retention = self.retention(expired);
        if expired > 0 {
            return inbox.purge(retention).await;
        }
        // One at a time, so that the few records of the opening last into the faults.
        let purge = Purge::older_than(retention).of_group(inbox.group().clone());
        Ok(inbox.store().purge(&purge.in_steps_of(NonZeroU32::MIN)).await?.removed)
    }

    /// Lets the broker delete old orders that all groups have acknowledged, and returns the last of their positions.
    async fn expire(&self) -> Result<u64, BoxError> {
        let acknowledged = self
            .readers()
            .iter()
            .map(|group| self.acknowledged.borrow().get(group).copied())
            .min()
            .flatten();
        let old = self
            .sent
            .borrow()
            .iter()
            .rfind(|(_, start)| start.elapsed() > PATIENCE)
            .map(|(published, _)| published.position);
        let position = acknowledged.min(old).unwrap_or(0);
        if position > 0 {
            self.client.expire(position).await?;
        }
        Ok(position)
    }

    /// Returns a retention that keeps the records of all messages that can still arrive, as the guide requires.
    fn retention(&self, expired: u64) -> Duration {
        let sent = self.sent.borrow();
        let done = sent.partition_point(|(published, _)| published.position <= expired);
        let forgotten = done.saturating_sub(DUPLICATE_WINDOW);
        self.forgotten.set(forgotten.max(self.forgotten.get()));
        let oldest = sent.get(forgotten);
        // A process can still hold a delivery that another one has acknowledged.
        oldest.map_or(Duration::ZERO, |(_, start)| start.elapsed()) + PATIENCE + self.clock_error
    }

    /// Waits until a group has finished everything up to the position `end`, or makes no more progress.
    pub(crate) async fn drain(&self, group: Group, end: u64) -> Result<Observed, BoxError> {
        let mut least = None;
        let mut progress = Instant::now();
        let mut was_idle = false;
        loop {
            let (observed, unfinished) = insist(async || self.observe(group).await).await?;
            let with_effect = observed.effects.iter().map(|(number, _)| number);
            let ended: HashSet<&i64> = with_effect.chain(observed.dead_letters.keys()).collect();
            let missing = self.sent.borrow().len().saturating_sub(ended.len());
            let left = (missing, end.saturating_sub(observed.acknowledged), unfinished);
            let is_idle = left == (0, 0, 0);
            if least.is_none_or(|least| left < least) {
                (least, progress) = (Some(left), Instant::now());
            }
            let is_hopeless = !self.has_checkpoints && left == (missing, 0, 0);
            let patience = if is_hopeless {
                PATIENCE_WITHOUT_CHECKPOINTS
            } else {
                PATIENCE
            };
            // Looks twice, because another node of a cluster can show a commit a moment later.
            if (was_idle && is_idle) || progress.elapsed() > patience {
                return Ok(observed);
            }
            was_idle = is_idle;
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Also returns the number of pending messages, which only tells how long to wait. Reads in the order in which
    /// messages move, so that it overlooks none.
    async fn observe(&self, group: Group) -> Result<(Observed, u64), BoxError> {
        let mut observed = Observed {
            group,
            acknowledged: self.acknowledged(group).await?,
            effects: Vec::new(),
            dead_letters: HashMap::new(),
            exposed: Vec::new(),
        };
        if let Some(losses) = &self.losses {
            observed
                .exposed
                .extend((0..=group.service()).flat_map(|service| losses.exposed(service)));
        }
        let (mut unfinished, numbers) = (0, self.numbers()?);
        let shards = self.shards(group).await;
        for inbox in inboxes(&shards, group)? {
            let counts = inbox.count_pending().await?;
            unfinished += counts.waiting + counts.running;
            for pending in dead_letters(&inbox).await? {
                let dead_letter = if pending.may_have_effects() {
                    DeadLetter::MayHaveEffects
                } else {
                    DeadLetter::SafeToRetry
                };
                // The operator retries the others.
                unfinished += u64::from(dead_letter == DeadLetter::SafeToRetry);
                if let Some(&number) = numbers.get(&pending.message.id).filter(|_| group.may_end_early()) {
                    observed.dead_letters.insert(number, dead_letter);
                }
            }
            observed.effects.extend(inbox.store().effects(group).await?);
        }
        for outbox in outboxes(&shards, group)? {
            let counts = outbox.inbox().count_pending().await?;
            // Nobody retries its dead letters, so they show as missing shipments.
            unfinished += counts.waiting + counts.running;
        }
        Ok((observed, unfinished))
    }

    /// Returns the numbers of the orders by their ids, because a dead letter may lack its payload.
    fn numbers(&self) -> inbox::Result<HashMap<MessageId, i64>> {
        let sent = self.sent.borrow();
        let numbers = sent.iter().map(|(published, _)| published.event.number);
        numbers
            .map(|number| Ok((MessageId::new(id_of(number))?, number)))
            .collect()
    }
}

async fn dead_letters<S: Ledger>(inbox: &Inbox<S>) -> inbox::Result<Vec<PendingMessage>> {
    const PAGE: u32 = 100;
    let mut all = Vec::new();
    loop {
        let page = inbox.list_pending(PendingState::Dead, all.last(), PAGE).await?;
        let is_last = page.len() < PAGE as usize;
        all.extend(page);
        if is_last {
            return Ok(all);
        }
    }
}

fn add(counter: &Cell<u64>, amount: u64) {
    counter.set(counter.get() + amount);
}
