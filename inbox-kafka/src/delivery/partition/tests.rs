//! Property tests that run random event sequences against a model of Kafka. The seed is fixed, so failures are
//! reproducible.

use std::time::Duration;

use inbox_consumer::Fetched;
use inbox_core::Message;
use proptest::collection::{btree_set, vec};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::*;

fn check<S: Strategy>(cases: u32, strategy: &S, test: impl Fn(S::Value)) {
    let mut config = Config::with_cases(cases);
    config.failure_persistence = None;
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let result = runner.run(strategy, |value| {
        test(value);
        Ok(())
    });
    result.unwrap();
}

#[derive(Debug, Clone)]
enum Event {
    Read,
    /// Reads up to this many messages at once.
    ReadBlock(usize),
    Compact,
    /// The client moves back by this many offsets.
    Rewind(i64),
    Deliver,
    Ack(Index),
    Nack(Index, u64),
    /// The owner learns or changes the name of its database.
    WorkFor(Option<&'static str>),
    Second,
    Commit,
    CommitWithoutResponse,
    Stop,
    Crash,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => Just(Event::Read),
        2 => (2..9_usize).prop_map(Event::ReadBlock),
        3 => Just(Event::Compact),
        1 => (1..5_i64).prop_map(Event::Rewind),
        12 => Just(Event::Deliver),
        12 => any::<Index>().prop_map(Event::Ack),
        4 => (any::<Index>(), 0..3_u64).prop_map(|(index, delay)| Event::Nack(index, delay)),
        2 => select(&[None, Some("blue"), Some("green")][..]).prop_map(Event::WorkFor),
        2 => Just(Event::Second),
        6 => Just(Event::Commit),
        1 => Just(Event::CommitWithoutResponse),
        1 => Just(Event::Stop),
        1 => Just(Event::Crash),
    ]
}

fn id_of(offset: i64) -> MessageId {
    MessageId::new(offset.to_string()).unwrap()
}

/// A model of one Kafka partition and the consumer that currently owns it.
struct World {
    log: BTreeSet<i64>,
    /// The offset after the transaction marker that ends the log.
    end: i64,
    committed: Commit,
    acked: BTreeSet<i64>,
    database: Option<DatabaseName>,
    /// Every acked offset, with the database that the ack belonged to.
    acks: Vec<(i64, Option<DatabaseName>)>,
    now: Instant,
    owner: Partition,
    cursor: i64,
    /// Every receipt issued to the current owner. Receipts are never removed, so that some get acked or nacked twice.
    receipts: Vec<Position>,
}

impl World {
    fn new(log: BTreeSet<i64>) -> Self {
        let mut world = Self {
            end: log.last().unwrap() + 2,
            log,
            committed: Commit::parse(0, ""),
            acked: BTreeSet::new(),
            database: None,
            acks: Vec::new(),
            now: Instant::now(),
            owner: Partition::default(),
            cursor: 0,
            receipts: Vec::new(),
        };
        world.change_owner();
        world
    }

    fn change_owner(&mut self) {
        self.owner = Partition::default();
        let found = Commit::parse(self.committed.offset, &self.committed.metadata());
        assert_eq!(found, self.committed);
        self.owner.inherit(Some(found));
        self.cursor = self.committed.offset;
        self.receipts.clear();
    }

    fn play(&mut self, event: &Event) {
        match event {
            Event::Read => self.read(),
            Event::ReadBlock(count) => self.read_block(*count),
            Event::Compact => self.owner.compact(),
            Event::Rewind(distance) => self.cursor -= distance,
            Event::Deliver => drop(self.deliver()),
            Event::Ack(_) | Event::Nack(..) if self.receipts.is_empty() => {}
            Event::Ack(index) => self.ack(*index.get(&self.receipts)),
            Event::Nack(index, delay) => {
                let due = self.now + Duration::from_secs(*delay);
                self.owner.nack(*index.get(&self.receipts), due);
            }
            Event::WorkFor(name) => self.database = name.and_then(DatabaseName::parse),
            Event::Second => self.now += Duration::from_secs(1),
            Event::Commit => {
                if let Some(commit) = self.owner.running_commit() {
                    self.store(Some(commit));
                    self.owner.confirm(commit);
                }
            }
            Event::CommitWithoutResponse => self.store(self.owner.running_commit()),
            Event::Stop => {
                self.store(self.owner.final_commit());
                self.change_owner();
            }
            Event::Crash => self.change_owner(),
        }
        let progress = self.owner.progress.report(&"orders/0".into(), self.database).unwrap();
        let [since, floor] = [progress.since.unwrap(), progress.floor].map(|offset| i64::try_from(offset).unwrap());
        assert!(self.log.range(since..floor).all(|offset| self.acked.contains(offset)));
        assert_eq!(progress.own_since.is_some(), self.database.is_some());
        if let Some(own_since) = progress.own_since.map(|offset| i64::try_from(offset).unwrap()) {
            assert!((since..=floor).contains(&own_since) && progress.foreign_until <= own_since.unsigned_abs());
            let is_own = |offset: &i64| self.acks.contains(&(*offset, self.database));
            assert!(self.log.range(own_since..floor).all(is_own), "{progress:?}");
        }
    }

    /// Returns `own_since` and `foreign_until`.
    fn evidence(&self) -> (Option<u64>, u64) {
        let progress = self.owner.progress.report(&"orders/0".into(), self.database).unwrap();
        (progress.own_since, progress.foreign_until)
    }

    /// Acks the next `messages` messages on behalf of `database`, then commits.
    fn finish(&mut self, messages: usize, database: Option<&'static str>) {
        self.play(&Event::WorkFor(database));
        for _ in 0..messages {
            let delivery = self.next().unwrap();
            self.ack(delivery.position);
        }
        self.play(&Event::Commit);
    }

    fn read_block(&mut self, count: usize) {
        let block = Block::of_offsets(self.log.range(self.cursor..).take(count).copied());
        self.cursor = block.records().last().map_or(self.cursor, |last| last.offset + 1);
        self.owner.receive(block);
    }

    fn read(&mut self) {
        if let Some(&offset) = self.log.range(self.cursor..).next() {
            self.owner.receive(Block::of_offsets([offset]));
            self.cursor = offset + 1;
        } else {
            self.owner.skip_to(self.end);
            self.cursor = self.end;
        }
    }

    fn deliver(&mut self) -> Option<Delivery> {
        let delivery = self.owner.deliver(self.now, usize::MAX)?;
        if let Some(previous) = self.log.range(..delivery.position.offset).next_back() {
            let was_delivered = self.receipts.iter().rev().any(|receipt| receipt.offset == *previous);
            assert!(
                was_delivered || self.acked.contains(previous),
                "{previous} was overtaken"
            );
        }
        self.receipts.push(delivery.position);
        Some(delivery)
    }

    fn ack(&mut self, position: Position) {
        self.acked.insert(position.offset);
        self.acks.push((position.offset, self.database));
        self.owner.ack(position, Some(id_of(position.offset)), self.database);
    }

    fn store(&mut self, commit: Option<Commit>) {
        let before = self.committed.offset;
        self.committed = commit.unwrap_or(self.committed);
        let mut passed = self.log.range(before..self.committed.offset.max(before));
        assert_eq!(
            passed.find(|offset| !self.acked.contains(offset)),
            None,
            "a message is lost"
        );
    }

    /// Reads the whole log and returns the next delivery. If crash detection holds that delivery back until the next
    /// offset commit, commits first.
    fn next(&mut self) -> Option<Delivery> {
        while self.cursor < self.end {
            self.read();
        }
        if self.owner.awaits_commit() {
            self.play(&Event::Commit);
        }
        self.deliver()
    }

    /// Processes the whole log, in which the message at offset `killer` crashes the consumer. The crashes stop once
    /// that message is delivered with `is_suspect` set.
    ///
    /// Returns the number of crashes, and the number of deliveries with `is_suspect` set.
    fn survive(&mut self, killer: i64) -> (usize, usize) {
        let (mut crashes, mut suspects) = (0, 0);
        while let Some(delivery) = self.next() {
            suspects += usize::from(delivery.is_suspect);
            if delivery.position.offset == killer && !delivery.is_suspect {
                crashes += 1;
                assert!(crashes < 10, "the message crashes its process for ever");
                self.change_owner();
            } else {
                self.ack(delivery.position);
            }
        }
        assert_eq!(self.acked, self.log);
        (crashes, suspects)
    }
}

#[test]
fn no_history_loses_or_reorders_a_message_or_leaves_lag() {
    check(
        250,
        &(btree_set(0..100_i64, 1..40), vec(event(), 0..300)),
        |(log, events)| {
            let mut world = World::new(log);
            for event in &events {
                world.play(event);
            }
            for receipt in world.receipts.clone() {
                world.owner.nack(receipt, world.now);
            }
            world.now += Duration::from_secs(3);
            while let Some(delivery) = world.next() {
                world.ack(delivery.position);
            }
            assert_eq!(world.owner.buffered_bytes(), 0);
            world.play(&Event::Stop);
            assert_eq!(world.committed.offset, world.end);
            assert_eq!(world.acked, world.log);
        },
    );
}

#[test]
fn nothing_is_a_suspect_before_the_second_crash() {
    check(100, &vec(event(), 0..300), |events| {
        let mut world = World::new((0..100).collect());
        let mut crashes = 0;
        for event in &events {
            crashes += usize::from(matches!(event, Event::Crash));
            world.play(event);
            assert!(
                world
                    .deliver()
                    .is_none_or(|delivery| !delivery.is_suspect || crashes >= 2)
            );
        }
    });
}

#[test]
fn killer_is_a_suspect_after_two_crashes_with_few_neighbours() {
    check(
        50,
        &(btree_set(0..100_000_i64, 1..600), any::<Index>()),
        |(log, index)| {
            let killer = *log.iter().nth(index.index(log.len())).unwrap();
            let (crashes, suspects) = World::new(log).survive(killer);
            assert_eq!(crashes, 2);
            assert!(suspects <= WINDOW_SIZE);
        },
    );
}

#[test]
fn killer_far_beyond_the_last_commit_is_found() {
    assert_eq!(World::new((0..25_000).collect()).survive(24_000).0, 3);
}

#[test]
fn ack_from_before_a_truncation_does_not_finish_the_new_message_at_its_offset() {
    let mut world = World::new([7].into());
    let old = world.next().unwrap();
    world.owner.receive(Block::of_offsets([7]));
    world.owner.ack(old.position, None, None);
    assert_eq!(world.owner.safe_offset(), Some(7));
}

#[test]
fn late_reply_does_not_reach_the_next_message() {
    let mut world = World::new([7].into());
    let old = world.next().unwrap().position;
    world.owner.ack(old, None, None);
    world.owner.receive(Block::of_offsets([9]));
    world.deliver().unwrap();

    world.owner.nack(old, world.now);
    world.owner.ack(old, None, None);
    assert_eq!((world.owner.buffered(), world.owner.safe_offset()), (0, Some(9)));
}

#[test]
fn small_slow_message_does_not_keep_a_large_neighbor() {
    for (acked, held) in [(0, 1), (1, 2)] {
        let mut world = World::new([0, 1].into());
        world.owner.receive(Block::of_sizes(&[60_000, 100]));
        world.play(&Event::Commit);
        let positions = [(); 2].map(|()| world.owner.deliver(world.now, usize::MAX).unwrap().position);
        world.ack(positions[acked]);
        world.owner.compact();
        assert_eq!(world.owner.unfinished.held(), held);
    }
}

#[test]
fn slow_messages_do_not_keep_their_block_and_can_still_be_nacked() {
    let mut world = World::new((0..1_000).collect());
    world.read_block(1_000);
    let mut slow = Vec::new();
    while let Some(Delivery { position, .. }) = world.next() {
        match position.offset {
            300 | 700 => slow.push(position),
            _ => world.ack(position),
        }
    }
    world.owner.nack(slow[0], world.now);
    world.owner.compact();
    world.owner.nack(slow[1], world.now);
    assert_eq!(
        (world.owner.unfinished.held(), world.owner.safe_offset()),
        (2, Some(300))
    );
    for position in slow {
        let again = world.deliver().unwrap();
        assert_eq!((again.position, again.count), (position, 2));
        assert_eq!(again.block.records()[again.index].offset, position.offset);
        world.ack(position);
    }
    assert!(world.owner.is_finished() && world.owner.buffered_bytes() == 0);
}

#[test]
fn tag_counts_only_with_a_since_range_that_it_fits() {
    for (metadata, counts) in [
        ("inbox-since:2..9 inbox-database:blue:5:3", true),
        ("inbox-since:2..9 inbox-running:0 inbox-database:blue:2:0", true),
        ("inbox-database:blue:9:0", false),
        ("inbox-since:2..8 inbox-database:blue:9:0", false),
        ("inbox-since:2..9 inbox-database:blue:1:0", false),
        ("inbox-since:2..9 inbox-database:blue:10:0", false),
        ("inbox-since:2..9 inbox-database:blue:5:6", false),
        ("inbox-since:2..9 inbox-database:blue:5:-1", false),
        ("inbox-since:2..9 inbox-database::5:3", false),
    ] {
        let commit = Commit::parse(9, metadata);
        assert_eq!(commit.tag.is_some(), counts, "{metadata}");
        assert_eq!(commit.metadata() == metadata, counts, "{metadata}");
    }
    let longest = "a".repeat(32);
    assert_eq!(DatabaseName::parse(&longest).unwrap().to_string(), longest);
    assert_eq!([&*"a".repeat(33), "a b", "a:b"].map(DatabaseName::parse), [None; 3]);
}

#[test]
fn last_ack_counts_only_with_a_since_range_and_leaves_the_tag_as_it_was() {
    let id = id_of(8);
    for (metadata, counts) in [
        (
            format!("inbox-since:2..9 inbox-database:blue:5:3 inbox-ack:8:{id}"),
            true,
        ),
        (format!("inbox-since:2..8 inbox-ack:8:{id}"), false),
        (format!("inbox-since:2..9 inbox-ack:-1:{id}"), false),
        ("inbox-since:2..9 inbox-ack:8:x".into(), false),
    ] {
        let commit = Commit::parse(9, &metadata);
        assert_eq!(commit.last_ack, counts.then_some((8, id)), "{metadata}");
        assert_eq!(commit.metadata() == metadata, counts, "{metadata}");
    }
}

#[test]
fn owner_with_other_ids_stops_vouching_for_earlier_acks() {
    for (reread, own_since) in [(id_of(9), 0), (id_of(99), 10)] {
        let mut world = World::new((0..100).collect());
        world.finish(10, Some("blue"));
        // An owner that acks nothing passes the last ack on.
        world.play(&Event::Stop);
        world.play(&Event::Stop);
        (world.owner.progress).compare_ids(&[Fetched::new(Message::new(reread, []), 9)]);
        world.finish(10, Some("blue"));
        let progress = world.owner.progress.report(&"orders/0".into(), world.database).unwrap();
        assert_eq!(progress.inherited_ack, Some((9, id_of(9))));
        world.play(&Event::Stop);
        assert_eq!(world.committed.last_ack, Some((19, id_of(19))));
        assert_eq!(world.evidence(), (Some(own_since), 0));
    }
}

#[test]
fn next_owner_knows_whose_acks_have_moved_the_group() {
    let mut world = World::new((0..100).collect());
    for (database, expected) in [
        (Some("blue"), (Some(0), 0)),
        (Some("blue"), (Some(0), 0)),
        (Some("green"), (Some(20), 20)),
        (Some("green"), (Some(20), 20)),
        (None, (None, 0)),
        (Some("green"), (Some(50), 0)),
    ] {
        world.play(&Event::WorkFor(database));
        assert_eq!(world.evidence(), expected);
        world.finish(10, database);
        assert_eq!(world.evidence(), expected);
        world.play(&Event::Stop);
    }
}

#[test]
fn owner_that_acknowledges_nothing_passes_the_tag_on() {
    let mut world = World::new((0..100).collect());
    world.finish(10, Some("blue"));
    for database in [None, Some("green")] {
        world.play(&Event::Stop);
        world.finish(0, database);
        assert!(world.owner.is_committed());
    }
    world.play(&Event::Crash);
    world.play(&Event::WorkFor(Some("blue")));
    assert_eq!(world.evidence(), (Some(0), 0));
}

#[test]
fn late_name_does_not_tag_earlier_acks() {
    let mut world = World::new((0..100).collect());
    let early = world.next().unwrap();
    world.ack(early.position);
    world.finish(5, Some("blue"));
    assert_eq!(world.evidence(), (Some(1), 0));
}

#[test]
fn tag_stays_within_the_log_and_the_since_range() {
    let mut world = World::new((0..100).collect());
    world.finish(10, Some("green"));
    world.finish(10, Some("blue"));
    world.owner.skip_to(4);
    assert_eq!(world.evidence(), (Some(4), 4));

    // A group without an offset begins at the start of the log.
    world.owner = Partition::default();
    world.owner.inherit(None);
    world.owner.receive(Block::of_offsets([7]));
    world.owner.confirm(world.owner.running_commit().unwrap());
    assert_eq!(world.evidence(), (Some(7), 0));
}
