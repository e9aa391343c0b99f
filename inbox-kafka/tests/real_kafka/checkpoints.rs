//! Replays, lost commits and logs that change.

use std::ops::Range;
use std::time::Duration;

use inbox_consumer::broker::Log;
use inbox_consumer::{Broker, Checkpointing, Consumer, ConsumerCounts, FetchLimit};
use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoints, Error, Inbox, MemoryInbox, MessageId};
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::DefaultClientContext;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{Offset, TopicPartitionList};
use tokio::sync::oneshot;

use crate::histories::start;
use crate::monitoring::has_logged;
use crate::protocols::{Protocol, with_both_protocols};
use crate::server::SERVER;
use crate::support::{PATIENCE, Topic, WAIT, numbers, progress, receive};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Its state is the numbers of the messages that had an effect.
pub(crate) struct Database(pub(crate) Inbox<MemoryInbox<Vec<usize>>>);

impl Database {
    pub(crate) fn new(effects: Vec<usize>) -> Self {
        Self(Inbox::new(MemoryInbox::with_state(effects), "billing").unwrap())
    }

    /// Catches up in a topic with one partition, and returns how many messages were skipped and read again.
    pub(crate) async fn consume(&self, topic: &Topic) -> (u64, u64) {
        let counts = self.catch_up(topic, 1).await;
        assert_eq!(
            (counts.unchecked, self.0.purge_delay().await.unwrap()),
            (0, Duration::ZERO)
        );
        (counts.skipped, counts.reread)
    }

    /// Runs a consumer until the group and its checkpoints are at the end. It runs messages in doubt, so that the
    /// effects show each message that the checkpoints do not cover.
    pub(crate) async fn catch_up(&self, topic: &Topic, partitions: i32) -> ConsumerCounts {
        let (stop, stopped) = oneshot::channel::<()>();
        let consumer = Consumer::new(topic.broker(), self.0.clone())
            .checkpoints(Checkpointing::RunInDoubt)
            .shutdown_timeout(10 * PATIENCE)
            .until(async { stopped.await.unwrap_or_default() });
        let run = tokio::spawn(consumer.run(async |tx, message| {
            let number = message.original_id.parse().unwrap();
            tx.apply(move |effects| effects.push(number));
            Ok::<_, Error>(())
        }));
        for partition in 0..partitions {
            let name = format!("{}/{partition}", topic.name);
            WAIT.eventually("the end of the log", async || {
                let (committed, end) = topic.offsets(partition);
                let checkpoints = self.0.checkpoints().await.unwrap();
                let mut open = checkpoints.iter().filter(|one| one.partition == name && one.is_open);
                committed == end && open.any(|one| one.next == end.unsigned_abs() && one.unsurveyed.is_none())
            })
            .await;
        }
        drop(stop);
        run.await.unwrap().unwrap()
    }

    pub(crate) fn effects(&self) -> Vec<usize> {
        self.0.store().state(Clone::clone)
    }

    pub(crate) async fn purge(&self) {
        self.0.store().advance_clock(2 * DAY);
        assert!(self.0.purge(DAY).await.unwrap() > 0);
    }

    pub(crate) async fn backup(&self) -> Self {
        let (store, group) = (self.0.store(), self.0.group());
        let copy = Self::new(store.state(Clone::clone));
        let canaries = CheckpointTable::read(store, group)
            .await
            .unwrap()
            .notes()
            .unwrap()
            .canaries;
        let mut ids: Vec<_> = store.state(|all| all.iter().map(|n| MessageId::new(n.to_string()).unwrap()).collect());
        ids.extend(canaries.iter().map(inbox_core::for_consumers::Canary::id));
        ids.push(CheckpointTable::seal_id());
        for id in ids {
            let recorded = copy.0.process(id, async |_| Ok::<_, Error>(())).await;
            recorded.map(drop).unwrap();
        }
        let empty = copy.0.store().read_checkpoints(group, "").await.unwrap();
        for (name, text) in store.read_checkpoints(group, "").await.unwrap().rows {
            let swap = empty.swap(&name, Some(&text));
            assert!(copy.0.store().swap_checkpoint(group, swap).await.unwrap());
        }
        copy
    }

    #[track_caller]
    pub(crate) fn assert_effects(&self, expected: impl Iterator<Item = usize>) {
        let mut effects = self.effects();
        effects.sort_unstable();
        assert_eq!(effects, expected.collect::<Vec<_>>());
    }
}

/// Returns a topic with ten messages, and a database that has processed them.
async fn ten_finished(protocol: Protocol) -> (Topic, Database) {
    let (topic, database) = (protocol.topic(1, &[]), Database::new(Vec::new()));
    topic.fill(0..10, 1).await;
    assert_eq!(database.consume(&topic).await, (0, 0));
    (topic, database)
}

pub(crate) fn admin(topic: &Topic) -> AdminClient<DefaultClientContext> {
    topic.config.create().unwrap()
}

/// Deletes the group, as soon as it has no members.
pub(crate) async fn lose_offsets(topic: &Topic) {
    let admin = admin(topic);
    WAIT.eventually("the deletion of the group", async || {
        let results = admin.delete_groups(&[&topic.name], &AdminOptions::new()).await;
        results.is_ok_and(|results| results[0].is_ok())
    })
    .await;
}

pub(crate) async fn delete(topic: &Topic) {
    let options = AdminOptions::new().operation_timeout(Some(PATIENCE));
    let mut results = admin(topic).delete_topics(&[&topic.name], &options).await.unwrap();
    results.remove(0).unwrap();
    SERVER.wait_until_deleted(&topic.name);
}

async fn create_again(topic: &Topic) {
    delete(topic).await;
    SERVER.create_topic(&topic.name, 1, &[]);
}

/// A producer with transactions. The end of each takes one offset.
struct Transactions<'t>(BaseProducer, &'t Topic);

impl<'t> Transactions<'t> {
    fn new(topic: &'t Topic) -> Self {
        let mut config = topic.config.clone();
        config
            .set("transactional.id", &topic.name)
            .set("transaction.timeout.ms", "600000");
        let producer: BaseProducer = config.create().unwrap();
        producer.init_transactions(PATIENCE).unwrap();
        Self(producer, topic)
    }

    fn open(&self, numbers: Range<usize>) -> &BaseProducer {
        self.0.begin_transaction().unwrap();
        for id in numbers.map(|number| number.to_string()) {
            let headers = OwnedHeaders::new().insert(Header {
                key: "id",
                value: Some(&id),
            });
            let record = BaseRecord::<(), _>::to(&self.1.name).payload("x").headers(headers);
            self.0.send(record).unwrap();
        }
        self.0.flush(PATIENCE).unwrap();
        &self.0
    }

    /// Commits 10 to 12, aborts three messages, commits 13 and 14, and aborts one more. Waits for the last marker.
    async fn fill_offsets_10_to_23(&self) {
        self.open(10..13).commit_transaction(PATIENCE).unwrap();
        self.open(900..903).abort_transaction(PATIENCE).unwrap();
        self.open(13..15).commit_transaction(PATIENCE).unwrap();
        self.open(903..904).abort_transaction(PATIENCE).unwrap();
        WAIT.eventually("the last marker", async || self.1.offsets(0).1 == 23)
            .await;
    }
}

#[test]
fn group_that_has_lost_its_offsets_skips_what_was_purged() {
    with_both_protocols(async |protocol| {
        let (topic, database) = ten_finished(protocol).await;
        database.purge().await;
        lose_offsets(&topic).await;
        topic.fill(10..12, 1).await;
        assert_eq!(database.consume(&topic).await, (10, 0));
        database.assert_effects(0..12);
    });
}

#[test]
fn messages_from_before_the_first_checkpoint_are_skipped_after_their_purge() {
    with_both_protocols(async |protocol| {
        let (topic, database) = (protocol.topic(1, &[]), Database::new((4..10).collect()));
        topic.fill(0..10, 1).await;
        topic.move_to(10, "").await;
        for number in 4..10 {
            let recorded = database.0.process(
                MessageId::new(number.to_string()).unwrap(),
                async |_| Ok::<_, Error>(()),
            );
            recorded.await.map(drop).unwrap();
        }
        assert_eq!(database.consume(&topic).await, (0, 0));
        database.purge().await;
        topic.move_to(0, "").await;
        assert_eq!(database.consume(&topic).await, (6, 0));
        database.assert_effects(0..10);
    });
}

#[test]
fn nothing_is_skipped_in_a_topic_that_was_created_again() {
    with_both_protocols(async |protocol| {
        let (topic, database) = ten_finished(protocol).await;
        create_again(&topic).await;
        topic.fill(10..25, 1).await;
        assert_eq!(database.consume(&topic).await, (0, 0));
        database.assert_effects(0..25);
    });
}

/// To a client, this is a log that has lost its last five messages and got three others, while the group kept its offset.
#[test]
fn nothing_is_skipped_at_offsets_that_a_truncated_log_reuses() {
    with_both_protocols(async |protocol| {
        let (topic, database) = ten_finished(protocol).await;
        create_again(&topic).await;
        topic.fill((0..5).chain(10..13), 1).await;
        topic.move_to(10, "inbox-since:0..10").await;
        assert_eq!(database.consume(&topic).await, (0, 0));
        database.assert_effects(0..13);

        // The checkpoint is that of the new log now.
        database.purge().await;
        topic.move_to(0, "").await;
        assert_eq!(database.consume(&topic).await, (8, 0));
        database.assert_effects(0..13);
    });
}

#[test]
fn group_that_began_at_the_end_gets_the_earlier_messages_when_it_is_rewound() {
    with_both_protocols(async |protocol| {
        let (topic, database) = (protocol.topic(1, &[]), Database::new(Vec::new()));
        topic.fill(0..10, 1).await;
        topic.move_to(10, "").await;
        topic.fill(10..15, 1).await;
        database.consume(&topic).await;
        database.assert_effects(10..15);

        database.purge().await;
        topic.move_to(0, "").await;
        assert_eq!(database.consume(&topic).await, (5, 0));
        database.assert_effects(0..15);
    });
}

#[test]
fn move_forward_is_not_overruled_even_after_a_restore() {
    with_both_protocols(async |protocol| {
        let (topic, database) = ten_finished(protocol).await;
        let backup = database.backup().await;
        topic.fill(10..25, 1).await;
        topic.move_to(20, "").await;
        for (database, reread) in [(database, 0), (backup, 5)] {
            assert_eq!(database.consume(&topic).await, (0, reread));
            database.assert_effects((0..10).chain(20..25));
        }
    });
}

#[test]
fn lost_commits_are_read_again_across_transactions() {
    with_both_protocols(async |protocol| {
        let (topic, database) = ten_finished(protocol).await;
        let backup = database.backup().await;
        Transactions::new(&topic).fill_offsets_10_to_23().await;
        for (database, reread) in [(database, 0), (backup, 5)] {
            assert_eq!(database.consume(&topic).await, (0, reread));
            database.assert_effects(0..15);
        }
    });
}

#[test]
fn commits_that_are_lost_before_another_group_id_takes_over_are_reported() {
    with_both_protocols(async |protocol| {
        let (mut topic, database) = (protocol.topic(1, &[]), Database::new(Vec::new()));
        topic.fill(0..100, 1).await;
        let (stop, run) = start(&database, topic.broker(), DAY, None);
        WAIT.eventually("an open checkpoint", async || {
            let checkpoints = database.0.checkpoints().await.unwrap();
            checkpoints.iter().any(|one| one.is_open && one.next == 100)
        })
        .await;
        let backup = database.0.store().backup();
        topic.fill(100..200, 1).await;
        WAIT.eventually("the old group's last commit", async || topic.offsets(0).0 == 200)
            .await;
        drop(stop);
        run.await.unwrap().unwrap();

        topic.config.set("group.id", format!("{}_renamed", topic.name));
        topic.move_to(200, "").await;
        topic.fill(200..300, 1).await;
        database.catch_up(&topic, 1).await;
        assert!(!has_logged(&["ERROR", &topic.name]));

        database.0.store().restore(&backup);
        database.catch_up(&topic, 1).await;
        assert!(has_logged(&["ERROR", &topic.name, "position=100 "]));

        topic.move_to(100, "").await;
        database.catch_up(&topic, 1).await;
        database.assert_effects(0..300);
    });
}

/// Returns the numbers of the messages, the end, and how many are deleted.
pub(crate) async fn read(log: &dyn Log, topic: &Topic, offsets: Range<u64>) -> (Vec<usize>, u64, u64) {
    let (partition, mut found) = (format!("{}/0", topic.name), None);
    WAIT.eventually("an excerpt", async || {
        let result = log
            .read(&partition, offsets.clone(), FetchLimit::new(100, 1 << 20))
            .await;
        found = result.inspect_err(|error| eprintln!("{error:#}")).ok();
        found.is_some()
    })
    .await;
    found
        .map(|found| (numbers(&found.messages), found.end, found.deleted))
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn read_finds_the_end_of_each_range_in_the_log_as_it_is_now() {
    let topic = Protocol::Classic.topic(1, &[]);
    topic.fill(0..10, 1).await;
    let transactions = Transactions::new(&topic);
    transactions.fill_offsets_10_to_23().await;
    let unfinished = transactions.open(904..906);
    let mut starts = TopicPartitionList::new();
    starts.add_partition_offset(&topic.name, 0, Offset::Offset(8)).unwrap();
    admin(&topic)
        .delete_records(&starts, &AdminOptions::new())
        .await
        .unwrap();

    let log = topic.broker().log().unwrap();
    for (offsets, expected) in [
        (2..5, (vec![], 5, 3)),
        (5..10, (vec![8, 9], 10, 3)),
        (12..16, (vec![12], 16, 0)),
        (13..14, (vec![], 14, 0)),
        (19..23, (vec![14], 23, 0)),
        (19..25, (vec![14], 23, 0)),
        (23..25, (vec![], 25, 0)),
        (99..u64::MAX, (vec![], u64::MAX, 0)),
        (8..9, (vec![8], 9, 0)),
    ] {
        assert_eq!(read(&*log, &topic, offsets.clone()).await, expected, "{offsets:?}");
    }

    unfinished.abort_transaction(PATIENCE).unwrap();
    drop(transactions);
    // The last read has also fetched the old message at this offset.
    create_again(&topic).await;
    topic.fill(100..110, 1).await;
    assert_eq!(read(&*log, &topic, 9..10).await, (vec![109], 10, 0));
}

#[test]
fn tenure_changes_if_the_topic_is_created_again_under_a_member() {
    with_both_protocols(async |protocol| {
        let mut topic = protocol.topic(1, &[]);
        topic.config.set("topic.metadata.refresh.interval.ms", "500");
        topic.fill(0..10, 1).await;
        let broker = topic.broker();
        receive(&broker, 10).await;
        let old = progress(&broker, |_| true).await;
        create_again(&topic).await;
        topic.fill(10..13, 1).await;
        let delivery = receive(&broker, 1).await.remove(0);
        assert_eq!(delivery.position.unwrap().position, 0);
        let new = progress(&broker, |new| !new.is_over).await;
        assert!(new.tenure != old.tenure && new.delivered_until <= 1, "{new:?}");
    });
}
