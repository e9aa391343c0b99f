//! Data that earlier and later versions have written.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use inbox_core::{
    Acquired, BoxError, Delivery, ErrorKind, Fingerprint, Inbox, InboxStore, MessageId, Outcome, Pending, PendingState,
    SchemaVersion, SetupProgress, Take, Transactions, Upkeep,
};
use inbox_redis::RedisInbox;
use inbox_redis::redis::{Value, cmd};
use inbox_test_servers::Redis;
use inbox_test_support::OneMessage;
use tokio::sync::Notify;

use crate::{Database, id};

const V1: &str = include_str!("../fixtures/v1.txt");
const GROUP: &str = "eu:{100%}";
const MINUTE: Duration = Duration::from_secs(60);

/// Starts a server with the keys of a fixture.
async fn restore(fixture: &str) -> (Redis, Database) {
    let server = Redis::start(&Redis::DURABLE);
    let database = Database::on(&server.url()).await;
    let mut commands = inbox_redis::redis::pipe();
    for line in fixture.lines() {
        let [millis, key, hex] = line.split(' ').collect::<Vec<_>>().try_into().unwrap();
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        let dump: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
        commands.cmd("RESTORE").arg((key, millis, dump));
    }
    commands.exec_async(&mut database.connection.clone()).await.unwrap();
    (server, database)
}

async fn open(server: &Redis, prefix: &str, group: &str) -> Inbox<RedisInbox> {
    let store = RedisInbox::builder().prefix(prefix).connect(server.url()).await;
    Inbox::new(store.unwrap(), group).unwrap()
}

async fn is_duplicate(inbox: &Inbox<RedisInbox>, delivery: impl Into<Delivery>) -> bool {
    let outcome = inbox.process(delivery.into(), async |_| Ok::<_, BoxError>(())).await;
    matches!(outcome.unwrap(), Outcome::Duplicate(_))
}

/// Processes the due messages, and returns their ids.
async fn process_due(inbox: &Inbox<RedisInbox>) -> Vec<MessageId> {
    let mut ids = Vec::new();
    let take = Take::new(10, MINUTE).per_key(10);
    for due in inbox.store().take_batch(inbox.group(), &take).await.unwrap().messages {
        assert_eq!(due.message.payload, b"\x00\xffpayload");
        assert_eq!(due.message.headers.to_json(), r#"[["trace","1"]]"#);
        assert_eq!(due.error, "it failed");
        assert!(!is_duplicate(inbox, Delivery::new(due.message.id).with_lease(due.message.token)).await);
        ids.push(due.message.id);
    }
    ids
}

async fn assert_retried_once(inbox: &Inbox<RedisInbox>, name: &str) {
    assert!(is_duplicate(inbox, id(name)).await, "{name}");
    assert!(inbox.retry_checked(id(name)).await.unwrap(), "{name}");
    assert_eq!(process_due(inbox).await, [id(name)]);
    inbox.setup().await.unwrap();
    assert!(!inbox.retry_checked(id(name)).await.unwrap(), "{name}");
    assert!(is_duplicate(inbox, id(name)).await, "{name}");
}

#[tokio::test]
async fn version_1_is_not_taken_for_empty_before_setup() {
    let (server, _) = restore(V1).await;
    for prefix in ["inbox", "{billing}:inbox", "inbox:{billing}"] {
        let inbox = open(&server, prefix, GROUP).await;
        assert!(is_duplicate(&inbox, id("done")).await, "{prefix}");
        assert!(inbox.find(id("done")).await.unwrap().is_some());
        let acquired = inbox.store().acquire(&inbox.key(id("done")), MINUTE).await;
        assert!(!matches!(acquired, Ok(Acquired::Leased(_))));
        assert_eq!(inbox.store().schema_version().await.unwrap(), Some(SchemaVersion::V1));
        let health = inbox.check().await.unwrap();
        assert!(
            !health.is_healthy() && health.to_string().contains("inbox setup"),
            "{health}"
        );
        assert_eq!(inbox.probe().await.unwrap_err().kind(), ErrorKind::Schema);
        assert_eq!(inbox.count_pending().await.unwrap_err().kind(), ErrorKind::Schema);
    }
    let other = open(&server, "{shipping}:inbox", GROUP).await;
    assert!(!is_duplicate(&other, id("done")).await);
    let health = other.check().await.unwrap();
    assert!(health.to_string().contains("`{billing}:inbox`"), "{health}");
}

#[tokio::test]
async fn setup_moves_records_and_dead_letters_of_version_1() {
    let (server, database) = restore(V1).await;
    for prefix in ["inbox", "{billing}:inbox"] {
        let inbox = open(&server, prefix, GROUP).await;
        inbox.setup().await.unwrap();
        inbox.probe().await.unwrap();
        assert_eq!(
            inbox.store().schema_version().await.unwrap(),
            Some(SchemaVersion::CURRENT)
        );
        let seconds_left = async |name| {
            database
                .run::<i64>(cmd("TTL").arg(inbox.store().key(inbox.group(), id(name))))
                .await
        };
        for name in ["done", "processed later", "put back"] {
            assert_eq!(
                inbox.find(id(name)).await.unwrap().unwrap().fingerprint,
                Some(Fingerprint::of(name))
            );
            assert!(seconds_left(name).await.abs_diff(3 * 86_400) < 600);
            assert!(!inbox.retry_checked(id(name)).await.unwrap(), "{name}");
        }
        let names = ["dead", "expired", "on trial", "putting back"];
        let dead = inbox.list_pending(PendingState::Dead, None, 10).await.unwrap();
        assert_eq!(dead.len(), names.len());
        for (name, dead) in names.into_iter().zip(dead) {
            let message = dead.message;
            assert_eq!(
                (message.id, &*message.subject, &*message.origin, message.attempt),
                (id(name), "orders", "ORDERS/7", 5)
            );
            assert_eq!(
                message.published_at,
                Some(UNIX_EPOCH + Duration::from_secs(1_700_000_000))
            );
            assert_eq!(seconds_left(name).await, -1);
            assert_retried_once(&inbox, name).await;
        }
    }
    // Only the helper keys of old transactions are left, which expire after an hour.
    assert!(server.run("KEYS inbox:{*").lines().all(|key| key.contains(":letter:")));
}

#[tokio::test]
async fn sample_that_version_1_has_billed_is_not_billed_again() {
    let (server, _) = restore(include_str!("../fixtures/v1-billing.txt")).await;
    let inbox = open(&server, "{billing}:inbox", "billing").await;
    inbox.setup().await.unwrap();
    for line in include_str!("../../../examples/data/order-deliveries.ndjson").lines() {
        let (_, rest) = line.split_once("\"Nats-Msg-Id\"").unwrap();
        assert!(
            is_duplicate(&inbox, id(rest.split('"').nth(1).unwrap())).await,
            "{line}"
        );
    }
    assert_eq!(inbox.store().count_records(inbox.group()).await.unwrap().total, 400);
    assert_eq!(server.run("LLEN {billing}:invoices"), "296");
}

#[tokio::test]
async fn old_dead_letter_that_version_2_has_processed_cannot_be_retried() {
    let (server, _) = restore(V1).await;
    let inbox = open(&server, "inbox", GROUP).await;
    let record = inbox.store().key(inbox.group(), id("dead"));
    server.run(&format!("SET {record} 2026-01-01T00:00:00.000000Z EX 1000"));
    inbox.setup().await.unwrap();
    assert!(!inbox.retry_checked(id("dead")).await.unwrap());
}

#[tokio::test]
async fn message_that_version_1_has_processed_and_version_2_has_parked_cannot_be_retried() {
    let (server, database) = restore(include_str!("../fixtures/v2.txt")).await;
    let old_record = format!("inbox:{{{0}}}:eu%3A%7B100%25%7D:{0}", id("dead"));
    let set = cmd("SET")
        .arg((old_record, "2026-01-01T00:00:00.000Z claim=0a", "EX", 1_000))
        .take();
    let () = database.run(&set).await;
    let inbox = open(&server, "inbox", GROUP).await;
    inbox.setup().await.unwrap();
    assert!(!inbox.retry_checked(id("dead")).await.unwrap());
    assert!(is_duplicate(&inbox, id("dead")).await);
}

#[tokio::test]
async fn interrupted_migration_is_finished_by_several_processes() {
    const FILL: &str = "for i = 1, 3000 do
        local id = string.format('%08x-0000-4000-8000-000000000000', i)
        redis.call('SET', 'inbox:{' .. id .. '}:many:' .. id, '2026-01-01T00:00:00.000Z claim=0a', 'EX', 1000)
    end";
    let (server, database) = restore(V1).await;
    let () = database.run(cmd("EVAL").arg((FILL, 0))).await;
    let inbox = open(&server, "inbox", "many").await;
    let (started, done) = (Notify::new(), AtomicU64::new(0));
    let report = |progress: SetupProgress| {
        done.store(progress.done, Ordering::Relaxed);
        started.notify_one();
    };
    tokio::select! {
        _ = inbox.store().setup_with_progress(&report) => panic!("the migration had only one step"),
        () = started.notified() => assert!((1..3_000).contains(&done.load(Ordering::Relaxed))),
    }
    assert_eq!(inbox.store().schema_version().await.unwrap(), Some(SchemaVersion::V1));
    let other = open(&server, "inbox", GROUP).await;
    tokio::try_join!(inbox.setup(), other.setup()).unwrap();
    assert_eq!(inbox.store().count_records(inbox.group()).await.unwrap().total, 3_000);
    assert_eq!(other.count_pending().await.unwrap().dead, 4);
}

#[tokio::test]
async fn version_2_opens_whole() {
    let (server, _) = restore(include_str!("../fixtures/v2.txt")).await;
    let inbox = open(&server, "inbox", GROUP).await;
    assert_eq!(inbox.store().schema_version().await.unwrap(), None);
    inbox.probe().await.unwrap();
    inbox.setup().await.unwrap();
    assert_eq!(
        inbox.store().schema_version().await.unwrap(),
        Some(SchemaVersion::CURRENT)
    );
    assert_eq!(
        inbox.find(id("done")).await.unwrap().unwrap().fingerprint,
        Some(Fingerprint::of("done"))
    );
    let answer = inbox.store().find_answer(&inbox.key(id("done"))).await.unwrap();
    assert_eq!(answer.unwrap(), b"the answer");
    let counts = inbox.count_pending().await.unwrap();
    assert_eq!(
        [
            counts.waiting,
            counts.running,
            counts.dead,
            counts.discarded,
            counts.leased
        ],
        [2, 1, 1, 1, 1]
    );
    // The fixture's messages are due by the clock of the machine that wrote it.
    let running = inbox.find_pending(id("running")).await.unwrap().unwrap();
    assert!(
        inbox
            .store()
            .renew(&running.key(), running.message.token, Duration::ZERO)
            .await
            .unwrap()
    );
    for name in ["second", "first"] {
        assert!(inbox.retry_checked(id(name)).await.unwrap());
    }
    assert_eq!(process_due(&inbox).await, ["running", "first", "second"].map(id));
    for name in ["dead", "discarded"] {
        assert_retried_once(&inbox, name).await;
    }
}

#[tokio::test]
async fn version_3_needs_setup_which_changes_only_the_version() {
    for rules in ["+scan", "-scan"] {
        let (server, database) = restore(include_str!("../fixtures/v2.txt")).await;
        server.run("HSET inbox:schema version 3");
        let dump = async || -> Vec<Value> {
            let mut dumps = inbox_redis::redis::pipe();
            let mut keys: Vec<String> = database.run(cmd("KEYS").arg("inbox:*:eu:*")).await;
            keys.sort();
            for key in keys {
                dumps.cmd("DUMP").arg(key);
            }
            dumps.query_async(&mut database.connection.clone()).await.unwrap()
        };
        let before = dump().await;
        server.run(&format!("ACL SETUSER default {rules}"));
        let inbox = open(&server, "inbox", GROUP).await;
        assert_eq!(inbox.store().schema_version().await.unwrap(), Some(SchemaVersion::V3));
        for refused in [database.process(&inbox, "a").await.map(drop), inbox.probe().await] {
            assert_eq!(refused.unwrap_err().kind(), ErrorKind::Schema);
        }
        let health = inbox.check().await.unwrap();
        assert!(
            !health.is_healthy() && health.to_string().contains("inbox setup"),
            "{health}"
        );

        let other = open(&server, "inbox", GROUP).await;
        tokio::try_join!(other.store().setup(), other.store().setup()).unwrap();
        assert_eq!(server.run("HGET inbox:schema version"), "4");
        assert_eq!(dump().await, before);
        assert!(is_duplicate(&inbox, id("done")).await);
    }
}

#[tokio::test]
async fn newer_version_is_refused() {
    let database = Database::new().await;
    let inbox = &database.inbox;
    database
        .run_words(&format!("HSET {}:schema version 5", database.prefix))
        .await;
    let claim = database.process(inbox, "a").await.map(drop);
    for refused in [claim, inbox.setup().await, inbox.store().ready().await] {
        let error = refused.unwrap_err();
        assert!(
            error.kind() == ErrorKind::Schema && error.to_string().contains("upgrade"),
            "{error}"
        );
    }
    assert!(!inbox.check().await.unwrap().is_healthy());
}

#[tokio::test]
async fn tag_in_the_prefix_finds_the_records_of_a_tagged_store() {
    let (server, _) = restore(V1).await;
    let builder = RedisInbox::builder().prefix("{billing}:inbox");
    let inbox = Inbox::new(builder.connect(server.url()).await.unwrap(), GROUP).unwrap();
    assert!(is_duplicate(&inbox, id("done")).await);
    assert!(!is_duplicate(&inbox, id("new")).await);
}
