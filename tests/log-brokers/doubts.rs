//! Histories that look like a restore or a replay, which the tests of JetStream and Kafka both include. No effect may
//! repeat or be skipped until an operator decides.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_consumer::{Broker, Checkpointing, Consumer, ConsumerCounts, IdSource};
use inbox_core::for_consumers::CheckpointTable;
use inbox_core::operators::PauseCause;
use inbox_core::{
    Error, Inbox, MemoryInbox, MemoryTx, Message, MessageId, PendingChange, PendingFilter, PendingState, Purge, Result,
    Timer, Upkeep,
};
use inbox_test_support::{Logs, Wait};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const WAIT: Wait = Wait::seconds(120).every_millis(20);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const DECISIONS: [PendingChange; 2] = [PendingChange::Retry, PendingChange::Discard];

/// A new stream or topic with one partition and one subscription.
pub(crate) trait Fixture {
    type Broker: Broker;

    /// The position of the first message.
    const START: u64;

    /// Whether the broker stores which database has acked a message.
    const TAGS_ACKS: bool;

    async fn create() -> Self;

    async fn connect(&self, ids: IdSource) -> Self::Broker;

    async fn send(&self, payload: &str);

    /// Moves the subscription to the first message. No consumer is running.
    async fn rewind(&self);
}

/// Its state is the payloads of the messages that had an effect.
type Store = MemoryInbox<Vec<String>>;

struct Service<F> {
    fixture: F,
    inbox: Inbox<Store>,
    sent: u64,
}

struct Instance {
    stop: oneshot::Sender<()>,
    run: JoinHandle<Result<ConsumerCounts>>,
}

impl Instance {
    fn start<R>(run: impl FnOnce(oneshot::Receiver<()>) -> R) -> Self
    where
        R: Future<Output = Result<ConsumerCounts>> + Send + 'static,
    {
        let (stop, stopped) = oneshot::channel();
        let run = tokio::spawn(run(stopped));
        Self { stop, run }
    }

    fn writing<B: Broker>(consumer: Consumer<B, Store>) -> Self {
        Self::start(|stopped| consumer.until(until(stopped)).run(write))
    }

    async fn stop(self) -> ConsumerCounts {
        drop(self.stop);
        self.run.await.unwrap().unwrap()
    }
}

async fn until(stopped: oneshot::Receiver<()>) {
    stopped.await.unwrap_or_default();
}

fn text(message: &Message) -> String {
    String::from_utf8_lossy(&message.payload).into_owned()
}

async fn write(tx: &mut MemoryTx<Vec<String>>, message: &Message) -> Result<()> {
    let payload = text(message);
    tx.apply(move |effects| effects.push(payload));
    Ok(())
}

/// A deployment gives the messages in `changed` other ids.
fn ids(changed: Vec<u64>) -> IdSource {
    IdSource::from_fn(move |message| {
        let is_changed = text(message).parse().is_ok_and(|number| changed.contains(&number));
        MessageId::new(format!("{}{}", if is_changed { "new-" } else { "" }, text(message)))
    })
}

fn new_inbox() -> Inbox<Store> {
    Inbox::new(MemoryInbox::with_state(Vec::new()), "billing").unwrap()
}

impl<F: Fixture> Service<F> {
    async fn new() -> Self {
        Self {
            fixture: F::create().await,
            inbox: new_inbox(),
            sent: 0,
        }
    }

    /// Returns a service whose checkpoint has passed messages 0 to 10.
    async fn started() -> Self {
        let mut service = Self::new().await;
        service.send(11).await;
        service.catch_up().await;
        service
    }

    async fn send(&mut self, count: u64) {
        for number in self.sent..self.sent + count {
            self.fixture.send(&number.to_string()).await;
        }
        self.sent += count;
    }

    async fn consumer(&self, inbox: &Inbox<Store>) -> Consumer<F::Broker, Store> {
        Consumer::new(self.fixture.connect(ids(Vec::new())).await, inbox.clone())
    }

    async fn wait_for_checkpoint(&self) {
        WAIT.eventually("a checkpoint after the last message", async || {
            let all = self.inbox.checkpoints().await.unwrap();
            let mut open = all.iter().filter(|one| one.state() == "open");
            open.any(|one| one.next == F::START + self.sent && one.unsurveyed.is_none())
        })
        .await;
    }

    async fn catch_up(&self) -> ConsumerCounts {
        let instance = Instance::writing(self.consumer(&self.inbox).await);
        self.wait_for_checkpoint().await;
        instance.stop().await
    }

    /// Sends messages, and processes them in `inbox`.
    async fn process_in(&mut self, inbox: &Inbox<Store>, checkpointing: Checkpointing, count: u64) {
        self.send(count).await;
        let consumer = self.consumer(inbox).await.checkpoints(checkpointing);
        let (counts, instance) = (consumer.counts(), Instance::writing(consumer));
        WAIT.until("the messages", || counts.get().processed == count).await;
        instance.stop().await;
    }

    fn effects(&self) -> Vec<u64> {
        let mut effects: Vec<u64> =
            (self.inbox.store()).state(|all| all.iter().map(|one| one.parse().unwrap()).collect());
        effects.sort_unstable();
        effects
    }

    /// Runs `consumer`, and checks that exactly the messages `in_doubt` become dead letters. They get one more effect
    /// if the operator retries them, and none otherwise.
    async fn expect_doubts(&self, consumer: Consumer<F::Broker, Store>, in_doubt: &[u64], decision: PendingChange) {
        let (logs, _collecting) = Logs::warnings();
        let (mut expected, counts) = (self.effects(), consumer.counts());
        let instance = Instance::writing(consumer);
        let count = in_doubt.len() as u64;
        WAIT.until("the messages", || {
            let counts = counts.get();
            counts.dead + counts.processed + counts.skipped >= count
        })
        .await;
        self.wait_for_checkpoint().await;
        assert_eq!((self.effects(), counts.get().dead), (expected.clone(), count));
        let filter = PendingFilter::new().state(PendingState::Dead);
        let errors = self.inbox.group_errors(&filter, 10).await.unwrap();
        let groups: Vec<u64> = errors.groups.iter().map(|group| group.count).collect();
        assert_eq!(groups, Vec::from_iter(Some(count).filter(|count| *count > 0)));
        let errors = ["code=messages_in_doubt", "code=dead_letter"].map(|code| logs.count_errors(code));
        assert_eq!(errors, [groups.len(), 0]);

        for dead in self.inbox.list_pending(PendingState::Dead, None, 100).await.unwrap() {
            let is_overtaken = dead.error.contains("newer messages may have run");
            assert_eq!(dead.blocks_key, dead.ordering_key.is_some() && !is_overtaken);
        }
        let dead = self.inbox.select(&filter).await.unwrap();
        let unchecked = self.inbox.apply(PendingChange::Retry, &dead, |_| {}).await.unwrap();
        assert!(unchecked.is_empty());
        self.inbox
            .apply(decision, &dead.effects_checked(), |_| {})
            .await
            .unwrap();
        WAIT.eventually("the retries", async || {
            let pending = self.inbox.count_pending().await.unwrap();
            pending.waiting + pending.running + pending.dead == 0
        })
        .await;
        instance.stop().await;
        expected.extend(in_doubt.iter().filter(|_| decision == PendingChange::Retry));
        expected.sort_unstable();
        assert_eq!(self.effects(), expected);
    }

    /// Kafka's offset shows that `acked` were not this group's, so only JetStream leaves them in doubt.
    async fn expect_doubts_unless_tagged(&self, acked: Range<u64>, decision: PendingChange) {
        let in_doubt: Vec<u64> = acked.filter(|_| !F::TAGS_ACKS).collect();
        self.expect_doubts(self.consumer(&self.inbox).await, &in_doubt, decision)
            .await;
    }
}

/// A version without an inbox has no checkpoints, and writes no record that the group could find.
pub(crate) async fn rollback_to_a_version_without_an_inbox<F: Fixture>() {
    for decision in DECISIONS {
        let mut service = Service::<F>::started().await;
        let without = service.inbox.for_group("none").unwrap();
        service.process_in(&without, Checkpointing::Off, 50).await;
        let (consumer, acked) = (service.consumer(&service.inbox).await, (11..61).collect::<Vec<_>>());
        service.expect_doubts(consumer, &acked, decision).await;
    }
}

pub(crate) async fn rollback_of_a_renamed_group<F: Fixture>() {
    for decision in DECISIONS {
        let mut service = Service::<F>::started().await;
        let renamed = service.inbox.for_group("invoicing").unwrap();
        service.process_in(&renamed, Checkpointing::On, 50).await;
        service.expect_doubts_unless_tagged(11..61, decision).await;
    }
}

pub(crate) async fn subscription_shared_with_another_database<F: Fixture>() {
    for decision in DECISIONS {
        let mut service = Service::<F>::started().await;
        service.process_in(&new_inbox(), Checkpointing::On, 50).await;
        service.expect_doubts_unless_tagged(11..61, decision).await;
    }
}

/// Putting the earlier checkpoint back leaves what a crash before the next checkpoint does, without a race.
pub(crate) async fn crash_and_other_ids_for_one_type<F: Fixture>() {
    for decision in DECISIONS {
        let mut service = Service::<F>::started().await;
        let inbox = service.inbox.clone();
        let mut earlier = inbox.checkpoints().await.unwrap().remove(0);
        earlier.is_open = true;
        service.process_in(&inbox, Checkpointing::On, 40).await;
        let mut table = CheckpointTable::read(inbox.store(), inbox.group()).await.unwrap();
        assert!(table.write(&earlier).await.unwrap());
        // Timing decides which messages became anchors, and another id for an anchor would reveal the deployment.
        let anchors = [earlier.anchor, earlier.checked_anchor].into_iter().flatten();
        let anchors: Vec<_> = anchors.chain(earlier.evidence.earlier_anchors).collect();
        let is_anchor = |number: u64| anchors.iter().any(|anchor| anchor.position == F::START + number);
        let before_gap = (0..11).find(|number| !is_anchor(*number)).unwrap();
        let odd: Vec<u64> = (11..51).step_by(2).collect();
        let changed = ids([&[before_gap], &odd[..]].concat());
        let consumer = Consumer::new(service.fixture.connect(changed).await, service.inbox.clone());
        service.expect_doubts(consumer, &odd, decision).await;
    }
}

pub(crate) async fn rebuild_after_a_wipe<F: Fixture>() {
    for decision in DECISIONS {
        let service = Service::<F>::started().await;
        let wipe = async |tx: &mut MemoryTx<Vec<String>>| {
            tx.apply(Vec::clear);
            Ok::<_, Error>(())
        };
        let _ = service
            .inbox
            .process(MessageId::new("wipe").unwrap(), wipe)
            .await
            .unwrap();
        service.inbox.store().advance_clock(Duration::from_secs(1));
        service.inbox.store().purge(&Purge::everything()).await.unwrap();
        service.fixture.rewind().await;
        if decision == PendingChange::Retry {
            let consumer = service.consumer(&service.inbox).await;
            let stopping = Instance::writing(consumer.checkpoints(Checkpointing::StopAtLoss));
            WAIT.until("the stop", || stopping.run.is_finished()).await;
            stopping.run.await.unwrap().unwrap_err();
        }
        let consumer = service.consumer(&service.inbox).await;
        service
            .expect_doubts(consumer, &(0..11).collect::<Vec<_>>(), decision)
            .await;
    }
}

pub(crate) async fn replay_of_messages_purged_before_the_first_checkpoint<F: Fixture>() {
    for decision in DECISIONS {
        let mut service = Service::<F>::new().await;
        service.process_in(&service.inbox.clone(), Checkpointing::Off, 50).await;
        service.inbox.store().advance_clock(2 * DAY);
        service.inbox.purge(DAY).await.unwrap();
        service.catch_up().await;
        service.fixture.rewind().await;
        let consumer = service.consumer(&service.inbox).await;
        service
            .expect_doubts(consumer, &(0..50).collect::<Vec<_>>(), decision)
            .await;
    }
}

/// The first 50 messages have neither a record nor a checkpoint, and later ones were processed before the rewind.
pub(crate) async fn backfill_beside_live_messages<F: Fixture>() {
    let mut service = Service::<F>::new().await;
    service.process_in(&service.inbox.clone(), Checkpointing::Off, 50).await;
    service.inbox.store().advance_clock(2 * DAY);
    service.inbox.purge(DAY).await.unwrap();
    service.send(1).await;
    service.catch_up().await;
    service.fixture.rewind().await;
    service.send(20).await;
    let consumer = service
        .consumer(&service.inbox)
        .await
        .in_order_of(|_| "one key".to_owned());
    let instance = Instance::writing(consumer);
    service.wait_for_checkpoint().await;
    assert_eq!(instance.stop().await.dead, 50);
    assert_eq!(service.effects(), (0..71).collect::<Vec<_>>());
    assert_eq!(service.inbox.timer_pause().await.unwrap(), None);
}

pub(crate) async fn restore_with_a_step_that_has_one_attempt<F: Fixture>() {
    let (mut service, mails) = (Service::<F>::started().await, Arc::new(AtomicUsize::new(0)));
    let backup = service.inbox.store().backup();
    service.send(20).await;
    let start = async || {
        let (consumer, mails) = (service.consumer(&service.inbox).await.attempts(1), Arc::clone(&mails));
        let send = async move |_: &Message| Ok::<_, Error>(mails.fetch_add(1, Ordering::Relaxed));
        Instance::start(|stopped| {
            let consumer = consumer
                .until(until(stopped))
                .prepare(send)
                .leased(Duration::from_secs(60));
            consumer.run(async |tx: &mut MemoryTx<Vec<String>>, message: &Message, _: &usize| write(tx, message).await)
        })
    };
    let instance = start().await;
    WAIT.until("the mails", || service.effects().len() == 31).await;
    instance.stop().await;

    service.inbox.store().restore(&backup);
    let instance = start().await;
    service.wait_for_checkpoint().await;
    let dead = service
        .inbox
        .select(&PendingFilter::new().state(PendingState::Dead))
        .await
        .unwrap();
    assert_eq!((dead.may_have_effects(), mails.load(Ordering::Relaxed)), (20, 20));
    service
        .inbox
        .apply(PendingChange::Retry, &dead.effects_checked(), |_| {})
        .await
        .unwrap();
    WAIT.until("the retries", || service.effects().len() == 31).await;
    instance.stop().await;
    assert_eq!(mails.load(Ordering::Relaxed), 40);
}

/// Kafka proves that the lost acks were ours. On JetStream, an operator decides.
pub(crate) async fn restore_while_stopped<F: Fixture>() {
    let mut service = Service::<F>::started().await;
    let backup = service.inbox.store().backup();
    service.send(50).await;
    service.catch_up().await;
    service.inbox.store().restore(&backup);
    if F::TAGS_ACKS {
        assert_eq!(service.catch_up().await.reread, 50);
    } else {
        service.expect_doubts_unless_tagged(11..61, PendingChange::Retry).await;
    }
    assert_eq!(service.effects(), (0..61).collect::<Vec<_>>());
}

pub(crate) async fn failover_under_three_instances<F: Fixture>() {
    let mut service = Service::<F>::started().await;
    let replica = service.inbox.store().backup();
    let mut instances = Vec::new();
    for _ in 0..3 {
        instances.push(Instance::writing(service.consumer(&service.inbox).await.batch(1)));
    }
    service.send(100).await;
    service.wait_for_checkpoint().await;
    service.inbox.store().restore(&replica);
    service.wait_for_checkpoint().await;
    for instance in instances {
        assert_eq!(instance.stop().await.dead, 0);
    }
    assert_eq!(service.effects(), (0..111).collect::<Vec<_>>());
}

/// Each message is a payment that cancels its order's reminder. The backup has all reminders, and they are overdue.
pub(crate) async fn reminders_during_a_repair<F: Fixture>() {
    let mut service = Service::<F>::started().await;
    let inbox = service.inbox.clone();
    let set_timer = async |name: String| {
        let timer = Timer::new(name.clone(), name.clone()).unwrap().id(&name).after(DAY);
        let set = async |tx: &mut MemoryTx<Vec<String>>| inbox.set_timer(tx, timer.clone()).await;
        let _ = inbox
            .process(MessageId::new(format!("set-{name}")).unwrap(), set)
            .await
            .unwrap();
    };
    for order in 11..31 {
        set_timer(format!("reminder-{order}")).await;
    }
    set_timer("reminder-unpaid".into()).await;
    let backup = inbox.store().backup();
    service.send(20).await;
    service.catch_up().await;
    inbox.store().restore(&backup);
    inbox.store().advance_clock(2 * DAY);

    let consumer = service.consumer(&inbox).await.concurrency(1);
    let timers = inbox.clone();
    let pay = async move |tx: &mut MemoryTx<Vec<String>>, message: &Message| {
        // A slow repair gives the timers every chance to fire.
        tokio::time::sleep(Duration::from_millis(100)).await;
        let _ = timers.cancel_timer(tx, &format!("reminder-{}", text(message))).await?;
        write(tx, message).await
    };
    let instance = Instance::start(|stopped| consumer.batch(1).until(until(stopped)).run(pay));
    let reminders = || {
        inbox.store().state(|all| {
            all.iter()
                .filter(|one| one.starts_with('r'))
                .cloned()
                .collect::<Vec<_>>()
        })
    };
    // On JetStream, the payments are in doubt, and the timers wait for the operator.
    if !F::TAGS_ACKS {
        service.wait_for_checkpoint().await;
        assert_eq!(inbox.timer_pause().await.unwrap().unwrap().cause, PauseCause::Doubt);
        let dead = inbox.select(&PendingFilter::new().state(PendingState::Dead)).await;
        let dead = dead.unwrap().effects_checked();
        inbox.apply(PendingChange::Retry, &dead, |_| {}).await.unwrap();
    }
    WAIT.until("a reminder", || reminders().contains(&"reminder-unpaid".into()))
        .await;
    service.wait_for_checkpoint().await;
    instance.stop().await;
    assert_eq!(reminders(), ["reminder-unpaid"]);
}

/// Declares a test for each history.
macro_rules! tests {
    ($fixture:ty) => {
        $crate::doubts::tests!(@ $fixture: rollback_to_a_version_without_an_inbox rollback_of_a_renamed_group
            subscription_shared_with_another_database crash_and_other_ids_for_one_type rebuild_after_a_wipe
            replay_of_messages_purged_before_the_first_checkpoint restore_with_a_step_that_has_one_attempt
            backfill_beside_live_messages restore_while_stopped failover_under_three_instances
            reminders_during_a_repair);
    };
    (@ $fixture:ty: $($name:ident)*) => {$(
        #[tokio::test]
        async fn $name() {
            Box::pin($crate::doubts::$name::<$fixture>()).await;
        }
    )*};
}

pub(crate) use tests;
