//! Records stay by default, and go with each way to set a retention period.

#![cfg(target_os = "linux")]

use std::env;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Outbox};
use inbox_core::for_consumers::{CheckpointTable, GroupNotes};
use inbox_core::{
    Answer, BoxError, Checkpoints, Inbox, NewMessage, Outcome, Pending, Purge, Transactions, Upkeep as _,
};
use inbox_redis::redis::{InfoDict, cmd};
use inbox_redis::{RedisInbox, RedisTx};
use inbox_test_servers::{Clock, Redis};

use crate::{Database, WAIT, id};

const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const WEEK: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// A private server whose clock the test can move.
struct Server {
    redis: Redis,
    clock: Clock,
    database: Database,
}

impl Server {
    async fn start() -> Self {
        let mut redis = Redis::start(&Redis::DURABLE);
        let clock = Clock::of(&mut redis).unwrap();
        let database = Database::on(&redis.url()).await;
        Self { redis, clock, database }
    }

    fn set_ahead(&self, by: Duration) {
        self.clock.set_ahead(by.as_secs().try_into().unwrap());
    }

    /// Opens the inbox as another process without a retention would.
    async fn inbox(&self, group: &str) -> Inbox<RedisInbox> {
        let inbox = self
            .database
            .inbox_with(RedisInbox::builder(), &self.database.url)
            .await;
        inbox.for_group(group).unwrap()
    }

    /// Returns the TTL of each key that belongs to a message.
    async fn ttls(&self, group: &str, message: &str) -> Vec<i64> {
        let names: Vec<String> = self
            .database
            .run(cmd("KEYS").arg(format!("*{}:{group}", id(message))))
            .await;
        let mut ttls = Vec::new();
        for name in names {
            ttls.push(self.database.run(cmd("TTL").arg(name)).await);
        }
        ttls
    }

    /// Writes a message of each kind, as a process without a retention.
    async fn write_history(&self, group: &str) {
        let inbox = self.inbox(group).await;
        assert!(is_new(&inbox, "done").await);
        for message in ["waiting", "discarded"] {
            enqueue(&inbox, message, 1_000 * DAY).await;
        }
        assert!(inbox.discard(id("discarded")).await.unwrap());
        for message in ["done", "waiting", "discarded"] {
            assert_eq!(self.ttls(group, message).await, [-1; 2], "{message}");
        }
    }

    /// Checks that the history and the message `new` stay for `period`, and only the waiting message longer.
    async fn assert_kept_for(&self, period: Duration, group: &str) {
        const FINISHED: [&str; 3] = ["done", "discarded", "new"];
        for message in FINISHED {
            let expires = async || {
                let ttls = self.ttls(group, message).await;
                !ttls.is_empty() && !ttls.contains(&-1)
            };
            WAIT.eventually(&format!("the TTL of {message}"), expires).await;
        }
        self.set_ahead(period.saturating_sub(HOUR));
        for message in FINISHED {
            assert!(!self.ttls(group, message).await.is_empty(), "{message}");
        }
        self.set_ahead(period + HOUR);
        for message in FINISHED {
            assert_eq!(self.ttls(group, message).await, [0; 0], "{message}");
        }
        assert_eq!(self.ttls(group, "waiting").await, [-1; 2]);
        assert_eq!(self.ttls("other", "done").await, [-1; 2]);
        let counts = self.inbox(group).await.count_pending().await.unwrap();
        assert_eq!((counts.waiting, counts.discarded), (1, 0));
    }

    /// Starts a server on which `group` and the group `other` have a history.
    async fn with_history(group: &str) -> Self {
        let server = Self::start().await;
        server.write_history(group).await;
        server.write_history("other").await;
        server
    }
}

/// Processes a message with an answer, and returns whether its handler ran.
async fn is_new(inbox: &Inbox<RedisInbox>, message: &str) -> bool {
    let answer = inbox.process_with_answer(id(message), async |_| Ok::<_, BoxError>("answer"));
    match answer.await.unwrap() {
        Answer::New(_) => true,
        Answer::Repeated(_) => false,
        other => panic!("{message}: {other:?}"),
    }
}

async fn enqueue(inbox: &Inbox<RedisInbox>, message: &str, delay: Duration) {
    let mut tx = inbox.store().begin().await.unwrap();
    let message = NewMessage::new(message, "").unwrap().subject("orders").delay(delay);
    let _ = inbox.enqueue(&mut tx, message).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
}

#[tokio::test]
async fn records_and_answers_stay_by_default() {
    let server = Server::with_history("group").await;
    let inbox = &server.database.inbox;
    let broker = MemoryBroker::new();
    broker.publish("orders", "delivered", "");
    enqueue(inbox, "enqueued", Duration::ZERO).await;
    let is_done = async || broker.unacknowledged() == 0 && inbox.find_pending(id("enqueued")).await.unwrap().is_none();
    let consumer = Consumer::new(broker.clone(), inbox.clone());
    tokio::select! {
        ended = Box::pin(consumer.run(async |_, _| Ok::<_, BoxError>(()))) => panic!("{ended:?}"),
        () = WAIT.eventually("both messages", is_done) => {}
    }
    // A probe for writes expires after a millisecond.
    let none_expires = async || server.redis.run("INFO keyspace").contains("expires=0,");
    WAIT.eventually("no key with a TTL", none_expires).await;

    server.set_ahead(400 * DAY);
    assert!(!is_new(inbox, "done").await);
    for message in ["delivered", "enqueued", "discarded"] {
        let outcome = server.database.process(inbox, message).await;
        assert!(matches!(outcome, Ok(Outcome::Duplicate(_))), "{message}: {outcome:?}");
    }
}

#[tokio::test]
async fn volatile_lru_evicts_no_record_by_default() {
    let server = Redis::start(&Redis::DURABLE);
    let database = Database::on(&server.url()).await;
    let messages: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    for message in &messages {
        assert!(is_new(&database.inbox, message).await);
    }
    server.run("CONFIG SET maxmemory 8mb maxmemory-policy volatile-lru");
    for key in 0..500 {
        let () = database.run(cmd("SETEX").arg((key, 3_600, "x".repeat(100_000)))).await;
    }
    let info: InfoDict = database.run(&cmd("INFO")).await;
    assert!(info.get::<u64>("evicted_keys") > Some(400));
    for message in &messages {
        assert!(!is_new(&database.inbox, message).await, "{message}");
    }
}

#[tokio::test]
async fn retention_of_the_builder_expires_old_and_new_records() {
    let server = Server::with_history("group").await;
    let builder = RedisInbox::builder().retention(DAY);
    let inbox = server.database.inbox_with(builder, &server.database.url).await;
    assert!(is_new(&inbox, "new").await);
    server.assert_kept_for(DAY, "group").await;
}

#[tokio::test]
async fn retention_of_a_consumer_expires_old_and_new_records() {
    let server = Server::with_history("group").await;
    let broker = MemoryBroker::new();
    broker.publish("orders", "new", "");
    let consumer = Consumer::new(broker.clone(), server.inbox("group").await).retention(DAY);
    let consumer = consumer.until(async move { broker.drained().await });
    Box::pin(consumer.run(async |_, _| Ok::<_, BoxError>(())))
        .await
        .unwrap();
    server.assert_kept_for(WEEK, "group").await;
}

#[tokio::test]
async fn builder_lets_a_consumer_set_a_retention_below_a_week() {
    let server = Server::with_history("group").await;
    let builder = RedisInbox::builder().retention(2 * HOUR);
    let inbox = server.database.inbox_with(builder, &server.database.url).await;
    let broker = MemoryBroker::new();
    broker.publish("orders", "new", "");
    let consumer = Consumer::new(broker.clone(), inbox).retention(DAY);
    let consumer = consumer.until(async move { broker.drained().await });
    Box::pin(consumer.run(async |_, _| Ok::<_, BoxError>(())))
        .await
        .unwrap();
    server.assert_kept_for(DAY, "group").await;
}

#[tokio::test]
async fn consumer_needs_no_scan_for_a_retention_of_up_to_a_week() {
    for retention in [DAY, WEEK] {
        let server = Server::start().await;
        server.redis.run("ACL SETUSER default -scan");
        let broker = MemoryBroker::new();
        broker.publish("orders", "new", "");
        let consumer = Consumer::new(broker.clone(), server.inbox("group").await).retention(retention);
        let consumer = consumer.until(async move { broker.drained().await });
        Box::pin(consumer.run(async |_, _| Ok::<_, BoxError>(())))
            .await
            .unwrap();
        assert!(server.ttls("group", "new").await[0] > 6 * 86_400);
    }
}

#[tokio::test]
async fn one_scan_covers_the_groups_that_have_committed_and_no_others() {
    let server = Server::with_history("group").await;
    let tenants: Vec<String> = (0..10).map(|number| format!("tenant-{number}")).collect();
    for tenant in &tenants {
        assert!(is_new(&server.inbox(tenant).await, "done").await);
    }
    server.redis.run("CONFIG RESETSTAT");
    let builder = RedisInbox::builder().retention(DAY);
    let inbox = server.database.inbox_with(builder, &server.database.url).await;
    let other = inbox.for_group("other").unwrap();
    other.probe().await.unwrap();
    enqueue(&other, "sent", DAY).await;
    for tenant in &tenants {
        assert!(is_new(&inbox.for_group(tenant.as_str()).unwrap(), "new").await);
    }
    // This ends the pause after the first scan.
    inbox.store().keep_records_for(inbox.group(), DAY).await.unwrap();
    for tenant in &tenants {
        assert!(!server.ttls(tenant, "done").await.contains(&-1), "{tenant}");
    }
    assert_eq!(server.ttls("other", "done").await, [-1; 2]);
    // Each scan has one page, and one more looks for the keys of schema version 1.
    let info: InfoDict = server.database.run(cmd("INFO").arg("commandstats")).await;
    let line: String = info.get("cmdstat_scan").unwrap();
    assert!(
        line.split(['=', ',']).nth(1).unwrap().parse::<u32>().unwrap() <= 4,
        "{line}"
    );
}

#[tokio::test]
async fn retention_of_a_relay_expires_old_and_new_records() {
    let server = Server::with_history("group-outbox").await;
    let outbox = Outbox::new(&server.inbox("group").await).unwrap();
    enqueue(&server.inbox("group-outbox").await, "new", Duration::ZERO).await;
    tokio::select! {
        ended = Box::pin(outbox.relay(MemoryBroker::new()).retention(DAY).run()) => panic!("{ended:?}"),
        () = server.assert_kept_for(WEEK, "group-outbox") => {}
    }
}

#[tokio::test]
async fn purge_every_expires_the_records_of_other_processes() {
    let server = Server::with_history("group").await;
    let purge = server
        .inbox("group")
        .await
        .purge_every(Duration::ZERO, Purge::older_than(DAY));
    let observe = async {
        let has_scanned = async || !server.ttls("group", "done").await.contains(&-1);
        WAIT.eventually("the first scan", has_scanned).await;
        assert!(is_new(&server.database.inbox, "new").await);
        // On a very busy machine, a scan counts as slow, and would not be repeated yet.
        let has_scanned_again = async || {
            server
                .redis
                .run(&format!("DEL {}:extended:group", server.database.prefix));
            !server.ttls("group", "new").await.contains(&-1)
        };
        WAIT.eventually("the second scan", has_scanned_again).await;
        server.assert_kept_for(WEEK, "group").await;
    };
    tokio::select! {
        () = purge.unwrap() => unreachable!(),
        () = observe => {}
    }
}

#[tokio::test]
async fn purge_deletes_old_records_and_discarded_messages() {
    let server = Server::with_history("group").await;
    let inbox = &server.database.inbox;
    enqueue(inbox, "discarded later", DAY).await;
    let _ = inbox.store().acquire(&inbox.key(id("abandoned")), HOUR).await.unwrap();
    server.set_ahead(23 * HOUR);
    assert!(is_new(inbox, "new").await);
    assert!(inbox.discard(id("discarded later")).await.unwrap());
    assert_eq!(inbox.purge(DAY).await.unwrap(), 0);

    server.set_ahead(26 * HOUR);
    assert_eq!(inbox.count_old(DAY).await.unwrap(), 2);
    server.redis.run("CONFIG SET maxmemory 1");
    assert_eq!(inbox.purge(DAY).await.unwrap(), 2);
    for message in ["done", "discarded", "abandoned"] {
        assert_eq!(server.ttls("group", message).await, [0; 0], "{message}");
    }
    for message in ["new", "waiting", "discarded later"] {
        assert_eq!(server.ttls("group", message).await, [-1; 2], "{message}");
    }
    assert_eq!(server.ttls("other", "done").await, [-1; 2]);
}

#[tokio::test]
async fn purge_continues_past_the_keys_of_other_applications() {
    let database = Database::private().await;
    let fill = "for key = 1, 30000 do redis.call('SET', key, '') end";
    let () = database.run(cmd("EVAL").arg((fill, 0))).await;
    for number in 0..30 {
        assert!(is_new(&database.inbox, &number.to_string()).await);
    }
    assert_eq!(database.inbox.purge(Duration::from_micros(1)).await.unwrap(), 30);
    assert_eq!(database.run::<u64>(&cmd("DBSIZE")).await, 30_000);
}

/// A script calculates the age from the record's date.
#[tokio::test]
async fn age_of_a_record_is_right_in_every_month() {
    let database = Database::private().await;
    let inbox = &database.inbox;
    let months = (1..=12).map(|month| format!("2024-{month:02}-01T00:00:00.000000Z"));
    let others = ["2000-02-29T23:59:59.999999Z", "2023-12-31T12:34:56.789Z"];
    for time in months.chain(others.map(String::from)) {
        let key = inbox.store().key(inbox.group(), id("a"));
        database.run_words(&format!("SET {key} {time}")).await;
        let age = humantime::parse_rfc3339(&time).unwrap().elapsed().unwrap();
        for (older_than, count) in [(age, 1), (age + HOUR / 2, 0)] {
            assert_eq!(inbox.count_old(older_than).await.unwrap(), count, "{time}");
        }
    }
}

/// Consumers take a missing seal for a wipe, and would no longer skip a replay.
#[tokio::test]
async fn seal_neither_expires_nor_is_purged() {
    let server = Server::start().await;
    let builder = RedisInbox::builder().retention(DAY);
    let inbox = server.database.inbox_with(builder, &server.database.url).await;
    let seal = CheckpointTable::seal_id();
    let nothing = async |_: &mut RedisTx| Ok::<_, BoxError>(());
    assert!(inbox.process(seal, nothing).await.is_ok());
    let time = inbox.find(seal).await.unwrap().unwrap().processed_at.unwrap();
    let key = inbox_core::Key::new(inbox.group().clone(), seal);
    let later = time + Duration::from_millis(1);
    assert!(inbox.store().redate_record(&key, time, later).await.unwrap().is_some());

    // This gives all other records a TTL.
    let group = inbox.group().clone();
    inbox.store().keep_records_for(&group, 2 * DAY).await.unwrap();
    server.set_ahead(400 * DAY);
    let purge = Purge::older_than(HOUR).of_group(group);
    assert_eq!(inbox.store().purge(&purge).await.unwrap().removed, 0);
    assert!(inbox.find(seal).await.unwrap().is_some());
}

/// A surviving canary would tell consumers that the missing records were lost, and that their messages must run again.
#[tokio::test]
async fn interrupted_purge_has_deleted_the_canary_first() {
    let database = Database::private().await;
    let inbox = &database.inbox;
    let mut table = CheckpointTable::read(inbox.store(), inbox.group()).await.unwrap();
    let mut notes = GroupNotes::default();
    notes.canaries.push(notes.next_canary(table.now()));
    assert!(table.write_notes(&notes).await.unwrap());
    let canary = notes.canaries[0].id();
    let nothing = async |_: &mut RedisTx| Ok::<_, BoxError>(());
    assert!(inbox.process(canary, nothing).await.is_ok());
    for number in 0..100 {
        assert!(is_new(inbox, &number.to_string()).await);
    }
    let purge = Purge::older_than(Duration::from_micros(1)).of_group(inbox.group().clone());
    let step = inbox.store().purge(&purge.in_steps_of(NonZeroU32::MIN)).await.unwrap();
    assert_eq!(step.removed, 1);
    assert!(inbox.find(canary).await.unwrap().is_none());
}

#[tokio::test]
async fn background_purge_keeps_the_longer_retention_of_the_builder() {
    let server = Server::start().await;
    let builder = RedisInbox::builder().retention(30 * DAY);
    let inbox = server.database.inbox_with(builder, &server.database.url).await;
    assert!(is_new(&inbox, "a").await);
    server.set_ahead(2 * DAY);
    server.redis.run("CONFIG RESETSTAT");
    // Each round of the background purge begins with one scan. The first may be that of the builder.
    let has_purged = async || {
        server
            .redis
            .run(&format!("DEL {}:extended:group", server.database.prefix));
        let info: InfoDict = server.database.run(cmd("INFO").arg("commandstats")).await;
        let line: Option<String> = info.get("cmdstat_scan");
        line.is_some_and(|line| line.split(['=', ',']).nth(1).unwrap().parse::<u32>().unwrap() > 3)
    };
    tokio::select! {
        () = inbox.purge_every(Duration::ZERO, Purge::older_than(HOUR)).unwrap() => unreachable!(),
        () = WAIT.eventually("some purges", has_purged) => {}
    }
    assert!(!is_new(&inbox, "a").await);
}

#[tokio::test]
async fn overdue_record_outlasts_the_redeliveries_after_a_downtime() {
    let server = Server::with_history("group").await;
    let inbox = &server.database.inbox;
    server.set_ahead(2 * WEEK);
    inbox.store().keep_records_for(inbox.group(), DAY).await.unwrap();
    assert!(!is_new(inbox, "done").await);
    server.set_ahead(2 * WEEK + HOUR);
    assert_eq!(server.ttls("group", "done").await, [0; 0]);
}

#[tokio::test]
async fn redated_record_of_a_pending_message_does_not_expire() {
    let server = Server::start().await;
    let builder = RedisInbox::builder().retention(DAY);
    let inbox = server.database.inbox_with(builder, &server.database.url).await;
    enqueue(&inbox, "waiting", DAY).await;
    let (key, time) = (inbox.key(id("waiting")), "2027-01-01T00:00:00.000000Z");
    let record = inbox.store().key(inbox.group(), id("waiting"));
    server.database.run_words(&format!("SET {record} {time}")).await;
    let time = humantime::parse_rfc3339(time).unwrap();
    let redated = inbox.store().redate_record(&key, time, time + HOUR).await;
    assert_eq!(redated.unwrap(), Some(time + HOUR));
    assert_eq!(server.ttls("group", "waiting").await, [-1; 2]);
}

#[tokio::test]
async fn command_in_the_guide_removes_the_ttls() {
    let guide = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/src/stores/redis.md")).unwrap();
    let recipe = guide.split("```").find(|block| block.contains("PERSIST \"&\""));
    let recipe = recipe.unwrap().strip_prefix("sh").unwrap();
    for (prefix, pattern) in [("inbox", "'inbox:"), ("{billing.0.3}:inbox", "'*:inbox:")] {
        let server = Server::start().await;
        let builder = RedisInbox::builder().prefix(prefix);
        let week = builder.clone().retention(7 * DAY).connect(server.redis.url()).await;
        let old = Inbox::new(week.unwrap(), "billing").unwrap();
        assert!(is_new(&old, "done").await);
        enqueue(&old, "discarded", DAY).await;
        assert!(old.discard(id("discarded")).await.unwrap());
        let has_scanned = async || server.redis.run("INFO commandstats").contains("cmdstat_scan");
        WAIT.eventually("the background scan", has_scanned).await;
        for key in ["session", &format!("{prefix}:extended:billing")] {
            server.redis.run(&format!("SET {key} 1 EX 3600"));
        }

        let mut shell = Command::new("sh");
        shell.args(["-c", &recipe.replace("'inbox:", pattern)]);
        // The test servers also find programs that are not on the `PATH`.
        let info: InfoDict = server.database.run(&cmd("INFO")).await;
        let programs = PathBuf::from(info.get::<String>("executable").unwrap()).with_file_name("");
        shell.env("PATH", format!("{}:{}", env::var("PATH").unwrap(), programs.display()));
        let output = shell.env("URL", server.redis.url()).output().unwrap();
        assert!(output.status.success(), "{output:?}");

        server.set_ahead(8 * DAY);
        let new = Inbox::new(builder.connect(server.redis.url()).await.unwrap(), "billing").unwrap();
        assert!(!is_new(&new, "done").await);
        assert_eq!(server.ttls("billing", "discarded").await, [-1; 2]);
        assert_eq!(
            server.redis.run("EXISTS session") + &server.redis.run("KEYS *:extended:*"),
            "0"
        );
    }
}
