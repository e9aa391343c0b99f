//! [`Service`]: its old version leaves unfinished work of each kind, and its new version finishes that.

use std::time::Duration;

use inbox::nats::JetStream;
use inbox::nats::async_nats::jetstream::consumer::{PullConsumer, pull};
use inbox::nats::async_nats::jetstream::{self, Context, stream};
use inbox::nats::async_nats::{self, HeaderMap};
use inbox::operators::TimerRequest;
use inbox::{
    Broker, Cancellation, Consumer, ConsumerCounts, Enqueued, Error, Inbox, MemoryBroker, Message, MessageId,
    NewMessage, Outbox, PendingFilter, Schedule, Timer,
};
use inbox_test_servers::Nats;
use inbox_test_support::{OneMessage, Wait};
use tokio::sync::oneshot;

use crate::databases::Store;

pub(crate) const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
const POLL: Duration = Duration::from_millis(100);
const WAIT: Wait = Wait::seconds(120).every_millis(50);

/// The ids of the broker's messages. Each begins with its ordering key.
pub(crate) const DELIVERED: [&str; 7] = ["a done", "b fails", "b waits", "c dies", "c waits", "d dies", "e fails"];

/// Each effect is a message for this group, so that one handler serves both stores.
const EFFECTS: &str = "billing-effects";

/// It has what CSV, SQL and psql treat specially.
const AWKWARD: &str = "ä 'a', \"b\" \\ |\r\n\\.\n0\t";

#[derive(Clone, Copy, PartialEq)]
enum Version {
    /// Messages fail or die if their ids say so.
    Old,
    New,
}

pub(crate) struct Service {
    context: Context,
    stream: stream::Stream,
    _server: Nats,
}

impl Service {
    pub(crate) async fn leave_work(inbox: &Inbox<impl Store>) -> Self {
        let service = Self::start().await;
        service.publish(&DELIVERED).await;
        let has_schedule = async || inbox.find_timer("report").await.unwrap().is_some();
        service.consume(inbox, Version::Old, has_schedule).await;
        assert!(inbox.discard(id("d dies")).await.unwrap());
        let counts = inbox.count_pending().await.unwrap();
        assert_eq!((counts.waiting, counts.dead, counts.discarded), (4, 1, 1));
        assert_eq!(effects(inbox).await, ["a done"]);

        enqueue(inbox, message("interrupted")).await;
        let taken = inbox.store().take(inbox.group(), 1, POLL).await.unwrap();
        assert_eq!(taken[0].message.id, id("interrupted"));
        enqueue(inbox, with_awkward_key("long first").delay(YEAR)).await;
        set_timer(inbox, "timer", Duration::ZERO).await;
        set_timer(inbox, "cancelled", Duration::ZERO).await;
        set_timer(inbox, "next year", YEAR).await;

        let outbox = Outbox::new(inbox).unwrap();
        let mut tx = inbox.store().begin().await.unwrap();
        assert_eq!(outbox.send(&mut tx, message("event")).await.unwrap(), Enqueued::New);
        outbox.set_timer(&mut tx, timer("reminder")).await.unwrap();
        for (name, answer) in [("answer", &b"\0\xff"[..]), ("empty answer", b"")] {
            let claim = inbox.store().try_claim(&mut tx, inbox.group(), id(name).into());
            assert!(claim.await.unwrap().is_new());
            inbox.write_answer(&mut tx, id(name), answer).await.unwrap();
        }
        inbox.store().commit(tx).await.unwrap();
        service
    }

    /// Finishes what the old version has left, and then delivers a copy of each message.
    pub(crate) async fn finish_work(&self, inbox: &Inbox<impl Store>) {
        let health = inbox.store().check().await.unwrap();
        assert!(health.is_healthy(), "{health}");
        let mut tx = inbox.store().begin().await.unwrap();
        let cancelled = inbox.cancel_timer(&mut tx, "cancelled").await.unwrap();
        assert_eq!(cancelled, Cancellation::Cancelled);
        inbox.store().commit(tx).await.unwrap();
        inbox.request_timer("report", TimerRequest::Run).await.unwrap().unwrap();

        // These must wait behind the old version's messages.
        enqueue(inbox, with_awkward_key("long second")).await;
        self.deliver(inbox, &["b new", "c new"]).await;
        for name in ["b fails", "c dies", "e fails", "long first"] {
            inbox.retry_checked(id(name)).await.unwrap();
        }
        let expected = [
            "a done",
            "b fails",
            "b waits",
            "b new",
            "c dies",
            "c waits",
            "c new",
            "e fails",
            "interrupted",
            "long first",
            "long second",
            "report",
            "timer",
        ];
        let is_finished = async || effects(inbox).await.len() >= expected.len();
        self.consume(inbox, Version::New, is_finished).await;

        let copies = self.deliver(inbox, &DELIVERED).await;
        assert_eq!((copies.processed, copies.duplicates), (0, DELIVERED.len() as u64));
        let mut effects = effects(inbox).await;
        effects.sort_by_key(|effect| key(effect));
        assert_eq!(effects, expected);
        assert!(inbox.find_timer("next year").await.unwrap().is_some());
        finish_outbox(inbox).await;
    }

    /// Lets the broker deliver the whole stream again, which the checkpoint must skip.
    pub(crate) async fn replay(&self, inbox: &Inbox<impl Store>) {
        self.stream.delete_consumer("orders").await.unwrap();
        let counts = self.deliver(inbox, &[]).await;
        assert_eq!(counts.processed, 0);
        assert!(counts.skipped >= DELIVERED.len() as u64, "{counts:?}");
    }

    pub(crate) async fn deliver(&self, inbox: &Inbox<impl Store>, ids: &[&str]) -> ConsumerCounts {
        self.publish(ids).await;
        self.consume(inbox, Version::New, async || true).await
    }

    async fn start() -> Self {
        let server = Nats::start();
        let mut context = jetstream::new(async_nats::connect(server.url()).await.unwrap());
        context.set_timeout(Duration::from_secs(60));
        Self {
            stream: context.create_stream("orders").await.unwrap(),
            context,
            _server: server,
        }
    }

    async fn publish(&self, ids: &[&str]) {
        for id in ids {
            // The server would drop a copy with the same `Nats-Msg-Id`.
            let mut headers = HeaderMap::new();
            headers.append("Id", *id);
            let sent = self
                .context
                .publish_with_headers("orders", headers, (*id).to_owned().into());
            sent.await.unwrap().await.unwrap();
        }
    }

    async fn subscription(&self) -> PullConsumer {
        let config = pull::Config {
            durable_name: Some("orders".into()),
            ..pull::Config::default()
        };
        self.stream.get_or_create_consumer("orders", config).await.unwrap()
    }

    /// Returns whether all messages are acknowledged, and the checkpoint knows that.
    async fn has_caught_up(&self, inbox: &Inbox<impl Store>) -> bool {
        let info = self.stream.consumer_info("orders").await.unwrap();
        let checkpoints = inbox.checkpoints().await.unwrap();
        let is_noted = checkpoints
            .iter()
            .any(|checkpoint| checkpoint.next > info.delivered.stream_sequence);
        info.num_pending == 0 && info.num_ack_pending == 0 && is_noted
    }

    /// Runs a consumer until it has caught up, and a condition holds.
    async fn consume<S: Store>(
        &self,
        inbox: &Inbox<S>,
        version: Version,
        is_done: impl AsyncFn() -> bool,
    ) -> ConsumerCounts {
        let broker = JetStream::new(self.subscription().await).unwrap();
        let broker = broker.context(self.context.clone()).id_header("Id");
        let (stop, stopped) = oneshot::channel();
        let wait = async {
            let holds = async || self.has_caught_up(inbox).await && is_done().await;
            WAIT.eventually("the consumer is done", holds).await;
            stop.send(()).unwrap();
        };
        tokio::join!(Box::pin(run(broker, inbox, version, stopped)), Box::pin(wait)).0
    }
}

async fn run<S: Store>(
    broker: JetStream,
    inbox: &Inbox<S>,
    version: Version,
    stopped: oneshot::Receiver<()>,
) -> ConsumerCounts {
    let effects = inbox.for_group(EFFECTS).unwrap();
    let handle = async |tx: &mut S::Tx, message: &Message| {
        // The id of a schedule's run ends with its time.
        let name = message.original_id.split('@').next().unwrap();
        if version == Version::Old && name.ends_with("dies") {
            return Err(Error::poison(AWKWARD));
        }
        if version == Version::Old && name.ends_with("fails") {
            return Err(Error::new(inbox::ErrorKind::Handler, AWKWARD));
        }
        let effect = NewMessage::new(inbox_test_servers::unique_name(), "")?.subject(name);
        effects.enqueue(tx, effect).await.map(drop)
    };
    let consumer = Consumer::new(broker, inbox.clone())
        .in_order_of(|message| key(&message.original_id))
        .backoff(YEAR, YEAR)
        .poll_interval(POLL)
        .schedule(Schedule::every("report", YEAR).unwrap())
        .until(async { stopped.await.unwrap() });
    consumer.run(handle).await.unwrap()
}

async fn finish_outbox(inbox: &Inbox<impl Store>) {
    let outbox = Outbox::new(inbox).unwrap();
    let broker = MemoryBroker::new();
    let watched = broker.clone();
    let published = WAIT.until("the outbox is published", move || watched.unacknowledged() >= 2);
    let relay = outbox.relay(broker.clone()).poll_interval(POLL).until(published);
    Box::pin(relay.run()).await.unwrap();
    let fetched = broker.fetch(10).await.unwrap();
    let mut ids: Vec<_> = fetched.iter().map(|fetched| &fetched.message.original_id).collect();
    ids.sort();
    assert_eq!(ids, ["event", "reminder"]);

    let mut tx = inbox.store().begin().await.unwrap();
    let copy = outbox.send(&mut tx, message("event")).await;
    assert_eq!(copy.unwrap(), Enqueued::Duplicate);
    inbox.store().commit(tx).await.unwrap();
}

/// Returns the ids of the messages that have had an effect, in that order.
async fn effects(inbox: &Inbox<impl Store>) -> Vec<String> {
    let mut scan = inbox.for_group(EFFECTS).unwrap().scan(&PendingFilter::new());
    let mut effects = Vec::new();
    while let Some(effect) = scan.next().await.unwrap() {
        effects.push(effect.message.subject);
    }
    effects
}

pub(crate) fn id(name: &str) -> MessageId {
    MessageId::new(name).unwrap()
}

fn key(name: &str) -> String {
    name.split(' ').next().unwrap().into()
}

fn message(name: &str) -> NewMessage {
    let message = NewMessage::new(name, *b"\0\xff").unwrap().subject("work");
    message.header("Text", AWKWARD).header("Bytes", *b"\0\xff")
}

fn with_awkward_key(name: &str) -> NewMessage {
    message(name).ordering_key(format!("\0{}", AWKWARD.repeat(200)))
}

fn timer(name: &str) -> Timer {
    Timer::new(name, "").unwrap().id(name).subject("work")
}

pub(crate) async fn enqueue(inbox: &Inbox<impl Store>, message: NewMessage) {
    let mut tx = inbox.store().begin().await.unwrap();
    assert_eq!(inbox.enqueue(&mut tx, message).await.unwrap(), Enqueued::New);
    inbox.store().commit(tx).await.unwrap();
}

pub(crate) async fn set_timer(inbox: &Inbox<impl Store>, name: &str, delay: Duration) {
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.set_timer(&mut tx, timer(name).after(delay)).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
}
