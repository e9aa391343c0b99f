//! A user's first day, which the tests of JetStream and Kafka both include. The producer has its ids in the header
//! `Event-Id`, and the service first looks for them elsewhere.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use inbox_consumer::{Broker, Consumer, ConsumerCounts, IdSource};
use inbox_core::{
    Error, Inbox, MemoryInbox, MemoryTx, Message, PendingChange, PendingFilter, PendingMessage, PendingState, Result,
};
use inbox_test_support::{Logs, Wait};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::sleep;

pub(crate) const ID_HEADER: &str = "Event-Id";

const WAIT: Wait = Wait::seconds(120).every_millis(20);
const REPLICAS: usize = 2;
const EVENTS_PER_STEP: usize = 20;

/// A new stream or topic with one subscription.
pub(crate) trait Fixture {
    type Broker: Broker;

    /// The sum of the positions at which its partitions begin.
    const START: u64;

    async fn connect(&self, ids: IdSource) -> Self::Broker;

    /// Publishes a message that has this text in [`ID_HEADER`], and as its payload.
    async fn send(&self, event: &str);
}

fn first_source() -> IdSource {
    IdSource::header("Message-Id")
}

pub(crate) async fn with_a_fallback(fixture: impl Fixture) {
    run(fixture, first_source().or(IdSource::header(ID_HEADER)), first_source()).await;
}

pub(crate) async fn with_a_replaced_source(fixture: impl Fixture) {
    let right = || IdSource::header(ID_HEADER);
    run(
        fixture,
        right().replacing(first_source()),
        first_source().replacing(right()),
    )
    .await;
}

/// Needs a runtime with one thread, whose logs it reads.
async fn run(fixture: impl Fixture, right_source: IdSource, rolled_back: IdSource) {
    let (logs, _collecting) = Logs::warnings();
    let mut service = Service {
        fixture,
        inbox: Inbox::new(MemoryInbox::with_state(Vec::new()), "billing").unwrap(),
        replicas: VecDeque::new(),
        events: 0,
        messages: 0,
    };
    for _ in 0..REPLICAS {
        service.start(first_source()).await;
    }
    service.publish_and_wait().await;

    for source in [&right_source, &rolled_back, &right_source] {
        for _ in 0..REPLICAS {
            service.start(source.clone()).await;
            service.publish_and_wait().await;
            service.stop_oldest().await;
        }
    }
    service.retry_all().await;
    service.assert_one_effect_each();
    let copies = service.dead_letters().await;
    assert!(
        !copies.is_empty() && copies.iter().all(|copy| copy.error.contains("may be a copy")),
        "{copies:?}"
    );
    service.publish_and_wait().await;
    service.stop_all().await;
    service.outlast_stopped_replicas(right_source.clone()).await;

    let id_errors = logs.count_errors("code=possible_loss_id_source_changed");
    let id_reports = id_errors + logs.count("code=id_source_changed");
    let other_errors = logs.count_errors("code=possible_loss_*") - id_errors;
    let false_warnings = [
        "code=commits_lost*",
        "code=subscription_shared",
        "code=subscription_moved_forward",
    ]
    .map(|code| logs.count(code));
    let text = logs.take_text();
    assert!(id_reports > 0, "{text}");
    assert_eq!((other_errors, false_warnings), (0, [0; 3]), "{text}");
    assert!(!text.contains("messages_in_doubt"), "{text}");

    let backup = service.inbox.store().backup();
    service.start(right_source.clone()).await;
    service.publish_and_wait().await;
    service.stop_all().await;
    service.inbox = Inbox::new(backup, "billing").unwrap();
    service.start(right_source).await;
    service.wait_for_checkpoints().await;
    service.retry_doubts().await;
    service.stop_all().await;
    println!("the log of the restore: {}", logs.take_text());
    service.assert_one_effect_each();
}

struct Service<F> {
    fixture: F,
    inbox: Inbox<MemoryInbox<Vec<String>>>,
    replicas: VecDeque<Replica>,
    events: usize,
    messages: u64,
}

struct Replica {
    stop: oneshot::Sender<()>,
    run: JoinHandle<Result<ConsumerCounts>>,
}

impl<F: Fixture> Service<F> {
    async fn start(&mut self, ids: IdSource) {
        let (stop, stopped) = oneshot::channel();
        // On Kafka, an event's duplicates share its key, and nobody here resolves the one that "may be a copy".
        let consumer = Consumer::new(self.fixture.connect(ids).await, self.inbox.clone())
            .dead_letters_release_keys()
            .until(async { stopped.await.unwrap_or_default() });
        let run = tokio::spawn(consumer.run(write));
        self.replicas.push_back(Replica { stop, run });
    }

    async fn stop_oldest(&mut self) {
        let Replica { stop, run } = self.replicas.pop_front().unwrap();
        drop(stop);
        run.await.unwrap().unwrap();
    }

    async fn stop_all(&mut self) {
        while !self.replicas.is_empty() {
            self.stop_oldest().await;
        }
    }

    /// A replica whose last write has failed stays in the checkpoint for some seconds, as after a crash. It might still
    /// run with the former ids, so a backup of that time is not yet one from after the change.
    async fn outlast_stopped_replicas(&mut self, ids: IdSource) {
        let stopped = self.sharers().await;
        if stopped.is_empty() {
            return;
        }
        self.start(ids).await;
        WAIT.eventually("checkpoints without stopped replicas", async || {
            self.sharers().await.is_disjoint(&stopped)
        })
        .await;
        self.stop_all().await;
    }

    async fn sharers(&self) -> BTreeSet<u64> {
        let all = self.inbox.checkpoints().await.unwrap();
        let current = all.iter().filter(|one| !one.is_released);
        current.flat_map(|one| one.evidence.sharers.keys()).copied().collect()
    }

    /// Publishes new events, and copies of some earlier ones. The pauses spread them over the replicas and their
    /// rounds.
    async fn publish_and_wait(&mut self) {
        for event in self.events..self.events + EVENTS_PER_STEP {
            let copy = (event % 4 == 0).then_some(event / 2);
            for event in [event].into_iter().chain(copy) {
                self.fixture.send(&event.to_string()).await;
                self.messages += 1;
            }
            sleep(Duration::from_millis(30)).await;
        }
        self.events += EVENTS_PER_STEP;
        self.wait_for_checkpoints().await;
    }

    async fn wait_for_checkpoints(&self) {
        WAIT.eventually("checkpoints after the last message", async || {
            let all = self.inbox.checkpoints().await.unwrap();
            let current = all.iter().filter(|one| !one.is_released);
            current.map(|one| one.next).sum::<u64>() == F::START + self.messages
        })
        .await;
    }

    async fn dead_letters(&self) -> Vec<PendingMessage> {
        self.inbox.list_pending(PendingState::Dead, None, 1_000).await.unwrap()
    }

    async fn retry_all(&self) {
        for dead in self.dead_letters().await {
            assert!(self.inbox.retry_checked(dead.message.id).await.unwrap());
        }
        self.wait_for_retries().await;
    }

    async fn wait_for_retries(&self) {
        WAIT.eventually("the retries", async || {
            let pending = self.inbox.count_pending().await.unwrap();
            pending.waiting + pending.running == 0
        })
        .await;
    }

    /// On JetStream, the messages that a restore has lost are in doubt.
    async fn retry_doubts(&self) {
        let filter = PendingFilter::new().state(PendingState::Dead).text("in doubt");
        let doubts = self.inbox.select(&filter).await.unwrap().effects_checked();
        self.inbox.apply(PendingChange::Retry, &doubts, |_| {}).await.unwrap();
        self.wait_for_retries().await;
    }

    #[track_caller]
    fn assert_one_effect_each(&self) {
        let effects = self.inbox.store().state(Clone::clone);
        let mut events: Vec<usize> = effects.iter().map(|event| event.parse().unwrap()).collect();
        events.sort_unstable();
        assert_eq!(events, (0..self.events).collect::<Vec<_>>());
    }
}

async fn write(tx: &mut MemoryTx<Vec<String>>, message: &Message) -> Result<(), Error> {
    let event = String::from_utf8_lossy(&message.payload).into_owned();
    tx.apply(move |effects| effects.push(event));
    Ok(())
}
