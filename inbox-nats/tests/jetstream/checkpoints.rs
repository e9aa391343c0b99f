//! Consumers with checkpoints, after replays, moves and lost commits.

use std::ops::Range;
use std::time::Duration;

use inbox_consumer::{Broker, Checkpointing, Consumer, ConsumerCounts, IdSource, OrderedIds};
use inbox_core::{Checkpoint, Inbox, MessageId};
use inbox_nats::JetStream;
use inbox_nats::async_nats::jetstream::consumer::PullConsumer;
use inbox_nats::async_nats::jetstream::{self, Context, stream};
use inbox_nats::async_nats::{self, HeaderMap};
use inbox_test_servers::Nats;
use inbox_test_support::Logs;
use serde_json::{Value, json};

use crate::log::one;
use crate::{LOG_LEVELS, Server, Store, assert_orders, inbox, write};

pub(crate) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

impl Server {
    /// Publishes even orders to `orders.even`, and the others to `orders.odd`.
    pub(crate) async fn publish_both(&self, orders: Range<u32>) {
        for order in orders {
            let subject = if order % 2 == 0 { "orders.even" } else { "orders.odd" };
            let mut id = HeaderMap::new();
            id.insert("Nats-Msg-Id", format!("order-{order}"));
            let sent = self.context.publish_with_headers(subject, id, order.to_string().into());
            sent.await.unwrap().await.unwrap();
        }
    }

    pub(crate) async fn ask(&self, subject: &'static str, request: Value) {
        let answer: Value = self.context.request(subject, &request).await.unwrap();
        assert!(answer["error"].is_null(), "{answer}");
    }

    /// Creates the durable consumer, or changes it.
    pub(crate) async fn configure(&self, mut config: Value) {
        (config["durable_name"], config["ack_policy"]) = ("billing".into(), "explicit".into());
        let request = json!({"stream_name": "ORDERS", "config": config});
        self.ask("CONSUMER.DURABLE.CREATE.ORDERS.billing", request).await;
    }

    pub(crate) async fn create_again(&self, config: Value) {
        let deleted = self.context.delete_consumer_from_stream("billing", "ORDERS").await;
        deleted.unwrap();
        self.configure(config).await;
    }

    pub(crate) async fn replace_stream(&self, retention: stream::RetentionPolicy) {
        self.context.delete_stream("ORDERS").await.unwrap();
        let config = stream::Config {
            name: "ORDERS".into(),
            subjects: vec!["orders.>".into()],
            retention,
            ..stream::Config::default()
        };
        self.context.create_stream(config).await.unwrap();
        self.configure(json!({})).await;
    }

    pub(crate) async fn with_durable(config: Value) -> Self {
        let server = Self::start().await;
        server.configure(config).await;
        server
    }

    pub(crate) async fn broker(&self) -> JetStream {
        without_context(&self.context).await.context(self.context.clone())
    }

    /// Returns whether the server has resets and several filters.
    pub(crate) fn is_recent(&self) -> bool {
        self.context.client().is_server_compatible(2, 14, 0)
    }

    /// Returns whether the server is [recent](Self::is_recent). If not, reports that the test is skipped.
    pub(crate) fn supports(&self, feature: &str) -> bool {
        if !self.is_recent() {
            inbox_test_servers::skip(&format!("this server has no {feature}"));
        }
        self.is_recent()
    }

    /// Returns a consumer that stops when all messages are acknowledged, and its checkpoint accounts for them.
    /// It runs messages in doubt, so that the effects show each message that the checkpoint does not cover.
    pub(crate) fn until_caught_up(&self, broker: JetStream, inbox: &Inbox<Store>) -> Consumer<JetStream, Store> {
        let (context, seen) = (self.context.clone(), inbox.clone());
        let caught_up = async move {
            Self::drained(context.clone()).await;
            let last = durable(&context).await.cached_info().delivered.stream_sequence;
            while seen
                .checkpoints()
                .await
                .unwrap()
                .iter()
                .filter(|one| one.subscription == "billing")
                .any(|one| one.next <= last || one.unsurveyed.is_some())
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let until = async { tokio::time::timeout(Duration::from_secs(120), caught_up).await.unwrap() };
        Consumer::new(broker, inbox.clone())
            .checkpoints(Checkpointing::RunInDoubt)
            .batch(50)
            .until(until)
    }

    pub(crate) async fn consume(&self, inbox: &Inbox<Store>) -> ConsumerCounts {
        run(self.until_caught_up(self.broker().await, inbox)).await
    }

    /// Consumes orders into a database that is then thrown away. To the others, that looks like a restore.
    async fn lose(&self, orders: Range<u32>) {
        self.publish_both(orders).await;
        self.consume(&inbox()).await;
    }
}

/// Waits for it, because a server that is starting answers before it has loaded its streams.
pub(crate) async fn durable(context: &Context) -> PullConsumer {
    for _ in 0..1_000 {
        if let Ok(consumer) = context.get_consumer_from_stream("billing", "ORDERS").await {
            return consumer;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("the durable consumer is gone");
}

pub(crate) async fn without_context(context: &Context) -> JetStream {
    JetStream::new(durable(context).await).unwrap()
}

pub(crate) async fn run(consumer: Consumer<JetStream, Store>) -> ConsumerCounts {
    Box::pin(consumer.run(write)).await.unwrap()
}

/// Waits until the inbox has such a checkpoint.
async fn has_checkpoint(inbox: Inbox<Store>, is_wanted: fn(&Checkpoint) -> bool) {
    let wait = async {
        while !inbox.checkpoints().await.unwrap().iter().any(is_wanted) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), wait).await.unwrap();
}

pub(crate) async fn purge(inbox: &Inbox<Store>) {
    inbox.store().advance_clock(2 * DAY);
    assert!(inbox.purge(DAY).await.unwrap() > 0);
}

/// Returns a server and an inbox that has finished the orders 0 to 9.
async fn after_ten_orders() -> (Server, Inbox<Store>) {
    let (server, inbox) = (Server::with_durable(json!({})).await, inbox());
    server.publish_both(0..10).await;
    assert_eq!(server.consume(&inbox).await.processed, 10);
    (server, inbox)
}

#[tokio::test]
async fn replay_after_a_purge_is_skipped_even_without_a_context() {
    let (server, inbox) = (Server::with_durable(json!({})).await, inbox());
    server.publish_both(0..300).await;
    for expected in [(300, 0), (0, 300)] {
        let counts = run(server.until_caught_up(without_context(&server.context).await, &inbox)).await;
        assert_eq!((counts.processed, counts.skipped), expected);
        purge(&inbox).await;
        server.create_again(json!({})).await;
    }
    assert_orders(&inbox, 0..300);
}

#[tokio::test]
async fn checkpoint_outlasts_a_switch_to_ordered_ids() {
    let (server, inbox) = after_ten_orders().await;
    let ordered = || IdSource::header("Nats-Msg-Id").ordered();
    let consumer = async |ids: OrderedIds| server.until_caught_up(server.broker().await.ids(ids), &inbox);
    let refusal = Box::pin(consumer(ordered()).await.run(write)).await.unwrap_err();
    assert!(refusal.to_string().contains("has run with unordered ids"), "{refusal}");

    // A restore to before the switch loses messages of both kinds.
    let backup = inbox.store().backup();
    server.publish_both(10..30).await;
    assert_eq!(run(consumer(ordered().switching_at(20)).await).await.processed, 20);
    inbox.store().restore(&backup);
    assert_eq!(run(consumer(ordered().switching_at(20)).await).await.reread, 20);

    purge(&inbox).await;
    server.create_again(json!({})).await;
    server.publish_both(30..40).await;
    let counts = run(consumer(ordered().switched_during(20..35)).await).await;
    assert_eq!((counts.skipped, counts.processed), (30, 10));
    assert_orders(&inbox, 0..40);
}

#[tokio::test]
async fn forgotten_message_is_processed_in_a_replay() {
    let (server, inbox) = after_ten_orders().await;
    purge(&inbox).await;
    inbox.forget(MessageId::new("order-7").unwrap()).await.unwrap();
    server.create_again(json!({})).await;
    assert_eq!(server.consume(&inbox).await.skipped, 9);
    assert_eq!(inbox.store().state(|payloads| payloads[10..].to_vec()), ["7"]);
}

#[tokio::test]
async fn stream_that_is_created_again_is_not_skipped() {
    let (server, inbox) = after_ten_orders().await;
    // Shorter than the one before, and then longer.
    for orders in [10..15, 15..40] {
        server.replace_stream(stream::RetentionPolicy::Limits).await;
        server.publish_both(orders.clone()).await;
        server.consume(&inbox).await;
        assert_orders(&inbox, 0..orders.end);
    }
}

#[tokio::test]
async fn consumer_that_began_at_the_end_gets_earlier_messages_when_it_is_rewound() {
    let (server, inbox) = (Server::start().await, inbox());
    server.publish_both(0..10).await;
    server.configure(json!({"deliver_policy": "new"})).await;
    server.publish_both(10..15).await;
    assert_eq!(server.consume(&inbox).await.processed, 5);
    purge(&inbox).await;
    server.create_again(json!({})).await;
    assert_eq!(server.consume(&inbox).await.skipped, 5);
    assert_orders(&inbox, 0..15);
}

#[tokio::test]
async fn messages_that_a_filter_left_out_are_neither_skipped_nor_read_again() {
    let (server, inbox) = after_ten_orders().await;
    server.configure(json!({"filter_subject": "orders.odd"})).await;
    server.publish_both(10..20).await;
    assert_eq!(server.consume(&inbox).await.processed, 5);

    server.configure(json!({})).await;
    server.publish_both(20..30).await;
    // After the removal of a filter, nats-server 2.15 reports no pending messages. So this waits for the checkpoint alone.
    let until = has_checkpoint(inbox.clone(), |one| one.covers(30));
    let counts = run(Consumer::new(server.broker().await, inbox.clone()).until(until)).await;
    assert_eq!((counts.processed, counts.reread, counts.unchecked), (10, 0, 0));

    purge(&inbox).await;
    server.create_again(json!({})).await;
    assert_eq!(server.consume(&inbox).await.skipped, 25);
    assert_orders(&inbox, 0..30);
}

#[tokio::test]
async fn messages_from_before_the_first_checkpoint_are_skipped_after_their_purge() {
    let (server, inbox) = (
        Server::with_durable(json!({"filter_subject": "orders.even"})).await,
        inbox(),
    );
    server.publish_both(0..40).await;
    let older = server.until_caught_up(server.broker().await, &inbox);
    assert_eq!(run(older.checkpoints(Checkpointing::Off)).await.processed, 20);
    let until = has_checkpoint(inbox.clone(), |one| one.covers(1) && one.unsurveyed.is_none());
    run(Consumer::new(server.broker().await, inbox.clone()).until(until)).await;

    purge(&inbox).await;
    server.create_again(json!({})).await;
    assert_eq!(server.consume(&inbox).await.skipped, 20);
    assert_orders(&inbox, 0..40);
}

/// nats-server 2.9.10 takes the new wildcard literally, and so passes all messages.
#[tokio::test]
async fn messages_that_the_server_passes_after_a_change_of_the_filter_are_not_skipped() {
    let (server, inbox) = after_ten_orders().await;
    let wildcard = json!({"filter_subject": "orders.*"});
    server.configure(wildcard.clone()).await;
    server.publish_both(10..20).await;
    server.consume(&inbox).await;
    server.create_again(wildcard).await;
    server.consume(&inbox).await;
    assert_orders(&inbox, 0..20);
}

#[tokio::test]
async fn message_that_used_up_max_deliver_is_not_skipped() {
    let (server, inbox) = (Server::with_durable(json!({"max_deliver": 5})).await, inbox());
    server.publish_both(0..1).await;
    let crashing = server.broker().await;
    for deliveries in 1..=5 {
        let dropped = one(&crashing).await;
        assert_eq!(dropped.deliveries, deliveries);
        crashing.nack(&dropped.receipt, Duration::ZERO).await.unwrap();
    }
    server.publish_both(1..10).await;
    assert_eq!(server.consume(&inbox).await.processed, 9);
    assert_eq!(inbox.checkpoints().await.unwrap(), []);
    server.create_again(json!({})).await;
    server.consume(&inbox).await;
    assert_orders(&inbox, 0..10);
}

#[tokio::test]
async fn two_processes_on_one_durable_share_a_checkpoint() {
    let (server, inbox) = (Server::with_durable(json!({})).await, inbox());
    server.publish_both(0..500).await;
    let both = [server.broker().await, server.broker().await];
    let [first, second] = both.map(|broker| run(server.until_caught_up(broker, &inbox).batch(5)));
    let (first, second) = tokio::join!(first, second);
    assert_eq!(first.reread + first.unchecked + second.reread + second.unchecked, 0);
    // If both stop at once, the last write of one may fail.
    server.publish_both(500..501).await;
    server.consume(&inbox).await;
    purge(&inbox).await;
    server.create_again(json!({})).await;
    assert_eq!(server.consume(&inbox).await.skipped, 501);
    assert_orders(&inbox, 0..501);
}

#[tokio::test]
async fn move_forward_is_neither_overruled_nor_covered() {
    for is_reset in [false, true] {
        let (server, inbox) = after_ten_orders().await;
        server.publish_both(10..30).await;
        if is_reset {
            server.ask("CONSUMER.RESET.ORDERS.billing", json!({"seq": 21})).await;
        } else {
            let start = json!({"deliver_policy": "by_start_sequence", "opt_start_seq": 21});
            server.create_again(start).await;
        }
        let counts = server.consume(&inbox).await;
        assert_eq!((counts.processed, counts.reread, counts.unchecked), (10, 0, 0));
        // The next process cannot see the reset any more.
        server.publish_both(30..31).await;
        assert_eq!(server.consume(&inbox).await.processed, 1);

        purge(&inbox).await;
        server.create_again(json!({})).await;
        assert_eq!(server.consume(&inbox).await.skipped, 21);
        assert_orders(&inbox, 0..31);
        if !server.is_recent() {
            break;
        }
    }
}

#[tokio::test]
async fn move_forward_is_not_overruled_after_a_program_without_checkpoints() {
    for is_reset in [false, true] {
        let (server, inbox) = after_ten_orders().await;
        // Far more than redeliveries could make up for on a slow machine.
        server.publish_both(10..305).await;
        if is_reset {
            server.ask("CONSUMER.RESET.ORDERS.billing", json!({"seq": 301})).await;
        } else {
            let start = json!({"deliver_policy": "by_start_sequence", "opt_start_seq": 301});
            server.create_again(start).await;
        }
        let old = Consumer::new(server.broker().await, inbox.clone()).checkpoints(Checkpointing::Off);
        run(old.until(Server::drained(server.context.clone()))).await;
        assert_eq!(server.consume(&inbox).await.processed, 0);

        server.lose(305..310).await;
        assert_eq!(server.consume(&inbox).await.reread, 5);
        server.create_again(json!({})).await;
        assert_eq!(server.consume(&inbox).await.processed, 290);
        assert_orders(&inbox, 0..310);
        if !server.is_recent() {
            break;
        }
    }
}

#[tokio::test]
async fn lost_commits_are_read_again_after_a_restart_of_the_server() {
    let (mut server, inbox) = after_ten_orders().await;
    server.lose(10..1_200).await;
    server.nats.kill();
    server.nats.start_again();
    server.context = jetstream::new(async_nats::connect(server.nats.url()).await.unwrap());
    // The server may have forgotten its last acks, and deliver these messages itself.
    let counts = server.consume(&inbox).await;
    assert_eq!((counts.processed, counts.unchecked), (1_190, 0));
    assert_orders(&inbox, 0..1_200);
}

#[tokio::test]
async fn lost_commits_of_a_filter_come_before_new_messages_of_their_key() {
    let (server, inbox) = (
        Server::with_durable(json!({"filter_subject": "orders.odd"})).await,
        inbox(),
    );
    server.publish_both(0..10).await;
    server.consume(&inbox).await;
    server.lose(10..1_200).await;
    server.publish_both(1_200..1_210).await;
    let consumer = server.until_caught_up(without_context(&server.context).await, &inbox);
    let counts = run(consumer.in_order_of(|_| "key".into())).await;
    assert_eq!((counts.reread, counts.unchecked, counts.out_of_order), (595, 0, 0));
    let odd: Vec<String> = (1..1_210).step_by(2).map(|order| order.to_string()).collect();
    assert_eq!(inbox.store().state(Clone::clone), odd);
}

#[tokio::test]
async fn deleted_part_of_a_gap_is_reported() {
    let (server, inbox) = after_ten_orders().await;
    server.lose(10..30).await;
    server.ask("STREAM.PURGE.ORDERS", json!({"seq": 16})).await;
    server.ask("STREAM.MSG.DELETE.ORDERS", json!({"seq": 20})).await;
    let counts = server.consume(&inbox).await;
    assert_eq!((counts.unchecked, counts.reread, counts.processed), (6, 14, 14));
}

#[tokio::test]
async fn gap_of_a_work_queue_is_reported_and_its_other_messages_stay() {
    let (server, inbox) = (Server::start().await, inbox());
    server.replace_stream(stream::RetentionPolicy::WorkQueue).await;
    server.publish_both(0..10).await;
    server.consume(&inbox).await;
    server.lose(10..30).await;
    server.publish_both(30..35).await;
    let counts = server.consume(&inbox).await;
    assert_eq!((counts.unchecked, counts.reread, counts.processed), (20, 0, 5));
}

#[tokio::test]
async fn user_who_may_not_get_messages_works_without_checkpoints() {
    let old = ["CONSUMER.MSG.NEXT", "CONSUMER.INFO"].map(|request| format!("$JS.API.{request}.ORDERS.billing"));
    let old = [&*old[0], &old[1], "$JS.ACK.>", "$JS.API.STREAM.INFO.ORDERS"];
    let new = [&old[..], &["$JS.API.STREAM.MSG.GET.ORDERS"]].concat();
    let user =
        |name, publish: &[&str]| json!({"user": name, "password": "secret", "permissions": {"publish": publish}});
    let users = json!([user("admin", &[">"]), user("old", &old), user("new", &new)]);
    let server = Server::on(Nats::start_with(&format!(
        "no_auth_user: admin\nauthorization {{ users: {users} }}"
    )))
    .await;
    server.configure(json!({})).await;
    for (number, (user, has_context)) in (0..).zip([("old", true), ("old", false), ("new", true)]) {
        let (logs, _collecting) = Logs::collect(LOG_LEVELS);
        let inbox = inbox();
        let orders = number * 200..(number + 1) * 200;
        server.publish_both(orders.clone()).await;
        let options = async_nats::ConnectOptions::with_user_and_password(user.into(), "secret".into());
        let context = jetstream::new(options.connect(server.nats.url()).await.unwrap());
        let mut broker = without_context(&context).await;
        if has_context {
            broker = broker.context(context);
        }
        run(server.until_caught_up(broker, &inbox)).await;
        assert_orders(&inbox, orders);
        let warnings = logs.count_lines(&["WARN", "allow this user to publish to $JS.API.STREAM.MSG.GET.ORDERS"]);
        let checkpoints = inbox.checkpoints().await.unwrap().len();
        assert_eq!((warnings, checkpoints), if user == "old" { (1, 0) } else { (0, 1) });
    }
}

#[tokio::test]
async fn replay_at_the_first_start_with_another_shard_is_skipped() {
    let (server, shards) = (Server::with_durable(json!({})).await, vec![inbox(), inbox()]);
    server.publish_both(0..20).await;
    server.consume(&shards[0]).await;
    purge(&shards[0]).await;
    server.create_again(json!({})).await;
    server.publish_both(20..30).await;
    let consumer = server.until_caught_up(server.broker().await, &shards[1]);
    let counts = run(consumer.sharded(shards, |message| usize::from(message.subject == "orders.odd"))).await;
    assert_eq!((counts.skipped, counts.processed, counts.unchecked), (20, 10, 0));
}
