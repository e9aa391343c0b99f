//! Tests of pending messages that the conformance suite does not contain.

use std::time::Duration;

use inbox_core::{
    Acquired, BoxError, Delivery, ErrorKind, Fingerprint, InboxStore, Lease, Message, Outcome, Pending, PendingMessage,
    PendingState, Take, Transactions, Upkeep,
};
use inbox_redis::redis::{InfoDict, cmd};
use inbox_redis::{RedisInbox, RedisTx};
use inbox_test_servers::Redis;
use inbox_test_support::OneMessage;

use crate::{Database, id};

const MINUTE: Duration = Duration::from_secs(60);

/// Claims and parks a message in an open transaction.
async fn begin_parking(database: &Database, message: &str, ordering_key: Option<&str>) -> RedisTx {
    let mut tx = database.inbox.store().begin().await.unwrap();
    assert!(database.inbox.try_claim(&mut tx, id(message)).await.unwrap().is_new());
    let message = Message::new(id(message), message);
    let mut parked = PendingMessage::new(database.inbox.group().clone(), message, PendingState::Waiting);
    parked.ordering_key = ordering_key.map(Into::into);
    let is_parked = database.inbox.store().park(&mut tx, &parked, Duration::ZERO).await;
    assert!(is_parked.unwrap());
    tx
}

async fn park(database: &Database, message: &str, ordering_key: Option<&str>) {
    let tx = begin_parking(database, message, ordering_key).await;
    database.inbox.store().commit(tx).await.unwrap();
}

async fn take(database: &Database) -> PendingMessage {
    let taken = database.inbox.store().take(database.inbox.group(), 10, MINUTE).await;
    let [taken] = taken.unwrap().try_into().unwrap();
    taken
}

/// A transaction settles one message and parks another. One of the handler's commands fails.
#[tokio::test]
async fn failed_command_loses_no_pending_message() {
    let database = Database::new().await;
    let store = database.inbox.store();
    park(&database, "a", None).await;
    let taken = take(&database).await;

    let mut tx = begin_parking(&database, "b", None).await;
    let settled = store.settle(&mut tx, &taken.key(), taken.message.token).await;
    assert_eq!(settled.unwrap(), Some(PendingState::Running));
    tx.pipe()
        .set(database.effect("text"), "text")
        .lpush(database.effect("text"), 1);
    let error = store.commit(tx).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Handler, "{error}");

    let found = database.inbox.find_pending(id("a")).await.unwrap().unwrap();
    assert_eq!((&found.message, found.created_at), (&taken.message, taken.created_at));
    assert!(
        store
            .fail(&taken.key(), taken.message.token, "failed", None)
            .await
            .unwrap()
    );
    for message in ["a", "b"] {
        assert!(database.inbox.find_pending(id(message)).await.unwrap().is_some());
        let outcome = database.process(&database.inbox, message).await;
        assert!(matches!(outcome, Ok(Outcome::Duplicate(_))), "{outcome:?}");
    }
}

#[tokio::test]
async fn record_of_a_pending_message_does_not_expire() {
    let mut database = Database::new().await;
    let builder = RedisInbox::builder().retention(60 * MINUTE);
    database.inbox = database.inbox_with(builder, &database.url).await;
    let has_expiry = async |message: &str| {
        let record = database.inbox.store().key(database.inbox.group(), id(message));
        database.run::<i64>(cmd("TTL").arg(record)).await > 0
    };
    for message in ["a", "b"] {
        park(&database, message, None).await;
        assert!(!has_expiry(message).await);
    }
    assert!(database.inbox.discard(id("a")).await.unwrap());
    assert!(has_expiry("a").await);
    assert!(database.inbox.retry_checked(id("a")).await.unwrap());
    assert!(!has_expiry("a").await);
    assert!(database.inbox.discard(id("a")).await.unwrap());

    let delivery = Delivery::new(id("b")).with_lease(take(&database).await.message.token);
    let outcome = database.inbox.process(delivery, async |_| Ok::<_, BoxError>(())).await;
    assert!(matches!(outcome, Ok(Outcome::Processed(()))), "{outcome:?}");
    assert!(has_expiry("b").await);
}

#[tokio::test]
async fn lease_is_deleted_after_the_retention() {
    let database = Database::new().await;
    let brief = RedisInbox::builder().retention(Duration::from_millis(1));
    let inbox = database.inbox_with(brief, &database.url).await;
    let lease = async |message: &str| {
        let acquired = inbox.store().acquire(&inbox.key(id(message)), Duration::ZERO).await;
        assert!(
            matches!(acquired, Ok(Acquired::Leased(Lease { attempt: 1, .. }))),
            "{acquired:?}"
        );
    };
    lease("a").await;
    for other in 0.. {
        lease(&other.to_string()).await;
        if inbox.find_pending(id("a")).await.unwrap().is_none() {
            break;
        }
    }
}

#[tokio::test]
async fn discarded_message_expires_with_its_record() {
    let database = Database::new().await;
    let brief = RedisInbox::builder().retention(Duration::from_millis(1));
    let brief = database.inbox_with(brief, &database.url).await;
    for message in ["a", "b"] {
        park(&database, message, None).await;
    }
    assert!(brief.discard(id("a")).await.unwrap());
    while brief.count_pending().await.unwrap().discarded > 0 {}
    assert!(brief.find(id("a")).await.unwrap().is_none());
    assert!(brief.find_pending(id("a")).await.unwrap().is_none());
    assert_eq!(brief.list_pending(None, None, 10).await.unwrap().len(), 1);

    assert!(brief.discard(id("b")).await.unwrap());
    while brief.count_pending().await.unwrap().discarded > 0 {}
    let sets = cmd("KEYS").arg(format!("{}:*", database.prefix)).take();
    assert_eq!(database.run::<Vec<String>>(&sets).await, [""; 0]);
}

/// The payload's fingerprint stays in the record when a message is settled.
#[tokio::test]
async fn settled_message_keeps_its_fingerprint() {
    let database = Database::new().await;
    let (store, group) = (database.inbox.store(), database.inbox.group());
    let delivery = Delivery::new(id("a")).with_fingerprint(Fingerprint::of("payload"));
    let mut tx = store.begin().await.unwrap();
    assert!(database.inbox.try_claim(&mut tx, delivery).await.unwrap().is_new());
    let parked = PendingMessage::new(group.clone(), Message::new(id("a"), "payload"), PendingState::Waiting);
    assert!(store.park(&mut tx, &parked, Duration::ZERO).await.unwrap());
    store.commit(tx).await.unwrap();
    let parked = database.inbox.find(id("a")).await.unwrap().unwrap();

    let retry = Delivery::new(id("a")).with_lease(take(&database).await.message.token);
    let outcome = database.inbox.process(retry, async |_| Ok::<_, BoxError>(())).await;
    assert!(matches!(outcome, Ok(Outcome::Processed(()))), "{outcome:?}");
    let processed = database.inbox.find(id("a")).await.unwrap().unwrap();
    assert!(parked.fingerprint.is_some() && processed.fingerprint == parked.fingerprint);
    assert!(processed.processed_at > parked.processed_at);
}

/// Somebody may delete the hash of a message with `redis-cli`.
#[tokio::test]
async fn deleted_hash_does_not_block_other_messages() {
    let database = Database::new().await;
    for message in ["a", "b", "c"] {
        park(&database, message, Some("customer")).await;
    }
    let record = database.inbox.store().key(database.inbox.group(), id("a"));
    database
        .run_words(&format!(
            "DEL {}",
            record.replacen(&database.prefix, &format!("{}:pending", database.prefix), 1)
        ))
        .await;
    assert_eq!(database.inbox.list_pending(None, None, 10).await.unwrap().len(), 2);
    park(&database, "d", Some("customer")).await;
    assert_eq!(take(&database).await.message.id, id("b"));
}

#[tokio::test]
async fn longer_retention_applies_to_existing_and_new_records() {
    const MONTH: Duration = Duration::from_secs(30 * 86_400);
    let mut database = Database::new().await;
    let builder = RedisInbox::builder().retention(60 * MINUTE);
    database.inbox = database.inbox_with(builder, &database.url).await;
    let (inbox, store) = (&database.inbox, database.inbox.store());
    let seconds_left = async |kind: &str, message: &str| {
        let key = format!("{}:{kind}{}:group", database.prefix, id(message));
        database.run::<i64>(cmd("TTL").arg(key)).await
    };
    let lasts_a_month = async |kind, message| seconds_left(kind, message).await.abs_diff(30 * 86_400) < 600;
    let mut tx = store.begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id("old")).await.unwrap().is_new());
    store
        .write_answer(&mut tx, &inbox.key(id("old")), b"answer")
        .await
        .unwrap();
    store.commit(tx).await.unwrap();
    park(&database, "waiting", None).await;
    park(&database, "discarded", None).await;
    assert!(inbox.discard(id("discarded")).await.unwrap());

    store.keep_records_for(inbox.group(), MONTH).await.unwrap();
    store.keep_records_for(inbox.group(), MINUTE).await.unwrap();
    assert!(database.process(inbox, "new").await.is_ok());
    for (kind, message) in [
        ("", "old"),
        ("answer:", "old"),
        ("", "discarded"),
        ("pending:", "discarded"),
        ("", "new"),
    ] {
        assert!(lasts_a_month(kind, message).await, "{kind}{message}");
    }
    assert_eq!(seconds_left("", "waiting").await, -1);

    let other_process = database.inbox_with(RedisInbox::builder(), &database.url).await;
    assert!(database.process(&other_process, "other").await.is_ok());
    // On a very busy machine, the first pass counts as slow, and would not be repeated yet.
    database
        .run_words(&format!("DEL {}:extended:group", database.prefix))
        .await;
    store.keep_records_for(inbox.group(), MONTH).await.unwrap();
    assert!(lasts_a_month("", "other").await);
}

/// Counts the commands that the server runs, including those in scripts.
#[tokio::test]
async fn work_per_message_does_not_grow_with_the_backlog() {
    let server = Redis::start(&Redis::DURABLE);
    for per_key in [1, 5_000] {
        let mut work = Vec::new();
        for backlog in [50, 1_000] {
            let database = Database::on(&server.url()).await;
            let (store, group) = (database.inbox.store(), database.inbox.group());
            let commands = async || -> u64 {
                database
                    .run::<InfoDict>(&cmd("INFO"))
                    .await
                    .get("total_commands_processed")
                    .unwrap()
            };
            let message = |number: u32| {
                let message = Message::new(id(&number.to_string()), "");
                let mut pending = PendingMessage::new(group.clone(), message, PendingState::Waiting);
                pending.ordering_key = Some((number / per_key).to_string());
                pending
            };
            let messages: Vec<_> = (0..backlog).map(message).collect();
            let batch: Vec<_> = messages.iter().map(|pending| (pending, Duration::ZERO)).collect();
            let mut tx = store.begin().await.unwrap();
            assert!(!store.park_batch(&mut tx, &batch).await.unwrap().contains(&false));
            store.commit(tx).await.unwrap();

            // The store must load its scripts again.
            database.run_words("SCRIPT FLUSH").await;
            let before = commands().await;
            let taken = store
                .take_batch(group, &Take::new(20, MINUTE).per_key(20))
                .await
                .unwrap();
            let leases: Vec<_> = taken.messages.iter().map(|taken| taken.message.lease()).collect();
            assert_eq!(store.renew_batch(group, &leases, MINUTE).await.unwrap(), [true; 20]);
            assert_eq!(store.release_batch(group, &leases[10..]).await.unwrap(), [true; 10]);
            let mut tx = store.begin().await.unwrap();
            let settled = store.settle_batch(&mut tx, group, &leases).await.unwrap();
            assert_eq!(settled, [[Some(PendingState::Running); 10], [None; 10]].concat());
            store.commit(tx).await.unwrap();
            work.push(commands().await - before);
        }
        assert_eq!(work[0], work[1]);
    }
}

#[tokio::test]
async fn payload_above_the_servers_limit_is_invalid_input() {
    let server = Redis::start(&[&Redis::DURABLE[..], &["--proto-max-bulk-len", "2mb"]].concat());
    let database = Database::on(&server.url()).await;
    let store = database.inbox.store();
    for (megabytes, expected) in [(3, Err(ErrorKind::InvalidInput)), (1, Ok(true))] {
        let message = Message::new(id("large"), vec![0; megabytes << 20]);
        let pending = PendingMessage::new(database.inbox.group().clone(), message, PendingState::Dead);
        let mut tx = store.begin().await.unwrap();
        assert_eq!(
            store
                .park(&mut tx, &pending, MINUTE)
                .await
                .map_err(|error| error.kind()),
            expected
        );
        store.commit(tx).await.unwrap();
    }
}
