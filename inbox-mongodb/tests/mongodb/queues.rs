//! Ordering keys with overlapping transactions, and the cost of a take.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::{join, join_all};
use inbox_core::{
    AfterUpdate, Inbox, Key, LaneQuota, Lease, Message, NewMessage, Pending, PendingMessage, PendingState, Take,
    Transactions, Update,
};
use inbox_mongodb::mongodb::bson::doc;
use inbox_mongodb::{MongoInbox, MongoTx};
use inbox_test_servers::MongoDb;
use inbox_test_support::OneMessage;
use parking_lot::Mutex;

use crate::place::{HOUR, Place, TIMEOUT, id};

struct Queues(Inbox<MongoInbox>);

impl Queues {
    fn store(&self) -> &MongoInbox {
        self.0.store()
    }

    fn key(&self, name: &str) -> Key {
        Key::new(self.0.group().clone(), id(name))
    }

    /// The first letter of a name is its ordering key.
    async fn enqueuing(&self, names: &[&str]) -> MongoTx {
        let message = |name: &&str| NewMessage::new(name, "").unwrap().ordering_key(&name[..1]);
        let messages: Vec<_> = names
            .iter()
            .map(|name| message(name).into_pending(self.0.group().clone()))
            .collect();
        let messages: Vec<_> = messages.iter().map(|(message, delay)| (message, *delay)).collect();
        let mut tx = self.store().begin().await.unwrap();
        self.store().enqueue_batch(&mut tx, &messages).await.unwrap();
        tx
    }

    async fn settling(&self, leases: &[Lease]) -> MongoTx {
        let mut tx = self.store().begin().await.unwrap();
        let states = self
            .store()
            .settle_batch(&mut tx, self.0.group(), leases)
            .await
            .unwrap();
        assert!(states.iter().all(Option::is_some));
        tx
    }

    async fn commit(&self, tx: MongoTx) {
        self.store().commit(tx).await.unwrap();
    }

    async fn take(&self, take: Take) -> Vec<PendingMessage> {
        self.store().take_batch(self.0.group(), &take).await.unwrap().messages
    }

    async fn expect(&self, names: &[&str], lease: Duration) -> Vec<Lease> {
        let taken = self.take(Take::new(10, lease)).await;
        assert_eq!(
            taken.iter().map(|taken| &taken.message.original_id).collect::<Vec<_>>(),
            names
        );
        taken.iter().map(|taken| taken.message.lease()).collect()
    }
}

#[tokio::test]
async fn next_message_is_due_at_once_however_enqueue_and_settle_overlap() {
    let queues = Queues(Place::new().await.inbox().await);
    for (round, enqueue_ends_first) in [true, false].into_iter().enumerate() {
        let [first, second, third] = [1, 2, 3].map(|number| format!("a{round}{number}"));
        queues.commit(queues.enqueuing(&[&first]).await).await;
        let leases = queues.expect(&[&first], HOUR).await;
        let (settling, enqueuing) = (
            queues.settling(&leases).await,
            queues.enqueuing(&[&second, &third]).await,
        );
        let (one, other) = if enqueue_ends_first {
            (enqueuing, settling)
        } else {
            (settling, enqueuing)
        };
        queues.commit(one).await;
        queues.expect(&[], HOUR).await;
        queues.commit(other).await;
        for name in [second, third] {
            let leases = queues.expect(&[&name], HOUR).await;
            queues.commit(queues.settling(&leases).await).await;
        }
    }
}

#[tokio::test]
async fn discard_hands_over_to_a_marked_message() {
    let queues = Queues(Place::new().await.inbox().await);
    let late = queues.enqueuing(&["a1", "a2"]).await;
    queues.commit(queues.enqueuing(&["a3", "a4"]).await).await;
    assert!(queues.store().discard(&queues.key("a3")).await.unwrap());
    queues.commit(late).await;
    assert!(queues.store().discard(&queues.key("a1")).await.unwrap());
    for name in ["a2", "a4"] {
        let leases = queues.expect(&[name], HOUR).await;
        queues.commit(queues.settling(&leases).await).await;
    }
}

#[tokio::test]
async fn slow_transaction_with_expired_leases_holds_up_no_other_message() {
    let queues = Queues(Place::new().await.inbox().await);
    let slow = ["a", "b", "c", "d", "e", "f"];
    queues.commit(queues.enqueuing(&slow).await).await;
    let leases = queues.expect(&slow, Duration::ZERO).await;
    let settling = queues.settling(&leases[..]).await;
    queues.commit(queues.enqueuing(&["a2", "x"]).await).await;
    let other = queues.expect(&["x"], Duration::ZERO).await;

    let all = [leases, other].concat();
    let renewed = queues.store().renew_batch(queues.0.group(), &all, HOUR).await;
    assert_eq!(renewed.unwrap(), [true; 7]);
    queues.commit(queues.enqueuing(&["y"]).await).await;
    let together = queues.take(Take::new(10, HOUR)).await;
    assert_eq!(
        together.iter().map(|taken| taken.message.id).collect::<Vec<_>>(),
        [id("y")]
    );
    queues.commit(settling).await;
    queues.expect(&["a2"], HOUR).await;
}

/// A full cache causes conflicts.
#[tokio::test]
async fn largest_messages_can_be_taken_fail_and_be_repaired() {
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    let cache = doc! { "setParameter": 1, "wiredTigerEngineRuntimeConfig": "cache_size=2G" };
    place.admin(cache).await.unwrap();
    let queues = Queues(place.inbox().await);
    let (store, payload) = (queues.store(), vec![7; (15 << 20) - 100]);
    for name in ["a", "b"] {
        let message = NewMessage::new(name, payload.clone()).unwrap().ordering_key("large");
        let (message, delay) = message.into_pending(queues.0.group().clone());
        insist(async || {
            let mut tx = store.begin().await?;
            store.enqueue(&mut tx, &message, delay).await?;
            store.commit(tx).await
        })
        .await;
    }
    let first = insist(async || {
        let taken = queues.take(Take::new(10, HOUR).per_key(10)).await;
        taken
            .into_iter()
            .next()
            .ok_or_else(|| inbox_core::Error::transient("nothing is taken"))
    })
    .await;
    assert!(first.message.payload == payload);
    let (key, token, error) = (queues.key("a"), first.message.token, "$e".repeat(1 << 20));
    assert!(insist(async || store.fail(&key, token, &error, None).await).await);
    let dead = store.find_pending(&key).await.unwrap().unwrap();
    assert!(dead.error.starts_with("$e$e"));
    assert!(insist(async || store.repair(&dead).await).await);
}

async fn insist<T>(call: impl AsyncFn() -> inbox_core::Result<T>) -> T {
    for _ in 0..20 {
        match Box::pin(call()).await {
            Err(error) if error.is_retryable() => tokio::time::sleep(Duration::from_millis(200)).await,
            result => return result.unwrap(),
        }
    }
    call().await.unwrap()
}

/// Two senders, an operator and three takers work on two keys at once.
#[tokio::test]
async fn keys_have_one_holder_and_lose_no_message_while_all_calls_overlap() {
    const BATCHES: u32 = 12;
    let queues = Queues(Place::new().await.inbox().await);
    let (holders, last, finished) = (Mutex::new(Vec::new()), Mutex::new(HashMap::new()), AtomicU32::new(0));
    let send = async |sender: u32| {
        for batch in 0..BATCHES {
            let names = [("a", 0), ("a", 1), ("b", 2), ("a", 3)].map(|(key, n)| format!("{key}{sender}{batch:02}{n}"));
            let tx = queues.enqueuing(&names.each_ref().map(String::as_str)).await;
            tokio::time::sleep(Duration::from_millis((7 * u64::from(batch + sender)) % 20)).await;
            queues.commit(tx).await;
            let is_discarded = queues
                .store()
                .discard(&queues.key(&names[batch as usize % 4]))
                .await
                .unwrap();
            finished.fetch_add(is_discarded.into(), Ordering::SeqCst);
        }
    };
    let take = async |per_key: u32| {
        while finished.load(Ordering::SeqCst) < 2 * 4 * BATCHES {
            let taken = queues.take(Take::new(4, HOUR).per_key(per_key)).await;
            if taken.is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
                continue;
            }
            let keys: Vec<String> = taken.iter().filter_map(|taken| taken.ordering_key.clone()).collect();
            assert!(!keys.iter().any(|key| holders.lock().contains(key)), "two holders");
            holders.lock().extend(keys.clone());
            for name in taken.iter().map(|taken| &taken.message.original_id) {
                let before = last.lock().insert(name[..2].to_owned(), name.clone());
                assert!(before.is_none_or(|before| before < *name), "{name} was overtaken");
            }
            let leases: Vec<Lease> = taken.iter().map(|taken| taken.message.lease()).collect();
            let tx = queues.settling(&leases).await;
            holders.lock().retain(|key| !keys.contains(key));
            queues.commit(tx).await;
            finished.fetch_add(leases.len().try_into().unwrap(), Ordering::SeqCst);
        }
    };
    let all = join(join_all([0, 1].map(send)), join_all([1, 2, 3].map(take)));
    tokio::time::timeout(TIMEOUT, all)
        .await
        .expect("a message is never due");
}

/// Returns how many index entries and documents the server has read, for all clients.
async fn reads(place: &Place) -> i64 {
    let status = place.admin(doc! { "serverStatus": 1 }).await.unwrap();
    let counts = status.get_document("metrics").unwrap();
    let counts = counts.get_document("queryExecutor").unwrap();
    counts.get_i64("scanned").unwrap() + counts.get_i64("scannedObjects").unwrap()
}

#[tokio::test]
async fn take_and_lanes_read_little_of_closed_lanes() {
    const FLOOD: usize = 20_000;
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    let queues = Queues(place.inbox().await);
    let (store, group) = (queues.store(), queues.0.group());
    // A flood in three lanes, 2,000 lanes with one message each, and a backlog in the default lane.
    let message = |number: usize| {
        let message = Message::new(id(&number.to_string()), "");
        let mut message = PendingMessage::new(group.clone(), message, PendingState::Waiting);
        message.lane = match number {
            0..2_000 => format!("a{number:04}"),
            2_000..4_000 => String::new(),
            _ => format!("flood{}", number % 3),
        };
        message
    };
    for batch in (0..FLOOD).map(message).collect::<Vec<_>>().chunks(2_000) {
        let batch: Vec<_> = batch.iter().map(|message| (message, Duration::ZERO)).collect();
        let mut tx = store.begin().await.unwrap();
        store.park_batch(&mut tx, &batch).await.unwrap();
        queues.commit(tx).await;
    }
    for (lanes, expected) in [
        (&[""][..], 10),
        (&["empty"], 0),
        (&["empty", "a0007", "flood1", ""], 10),
    ] {
        let take = Take::new(10, HOUR).lanes(lanes.iter().map(|lane| LaneQuota::new(*lane, 10)));
        let before = reads(&place).await;
        let taken = store.take_batch(group, &take).await.unwrap();
        let read = reads(&place).await - before;
        println!("{lanes:?}: {read}");
        assert_eq!((taken.messages.len(), taken.has_named_lanes), (expected, true));
        assert!(read < 400, "{lanes:?}: {read} index entries and documents");
    }
    let before = reads(&place).await;
    let lanes = store.lanes(group, None, 5).await.unwrap();
    assert_eq!(lanes, ["flood2", "flood1", "flood0", "a1999", "a1998"]);
    let read = reads(&place).await - before;
    assert!(read < 500, "{read} index entries and documents");
}

#[tokio::test]
async fn thousand_updates_with_long_errors_exceed_no_command_size() {
    let queues = Queues(Place::new().await.inbox().await);
    let (store, group) = (queues.store(), queues.0.group());
    let message = |number: u32| NewMessage::new(number.to_string(), "").unwrap();
    let mut tx = store.begin().await.unwrap();
    let messages: Vec<_> = (0..1_000).map(message).collect();
    queues.0.enqueue_batch(&mut tx, messages).await.unwrap();
    queues.commit(tx).await;
    let error = |message: &Message| format!("${}{}", message.original_id, "e".repeat(20_000));
    let update = |taken: &PendingMessage| {
        let update = Update::new(taken.message.lease(), AfterUpdate::Dead);
        update.error(error(&taken.message)).notes("$notes").lane("$lane")
    };
    let updates: Vec<Update> = queues.take(Take::new(1_000, HOUR)).await.iter().map(update).collect();
    assert_eq!(store.update_batch(group, &updates).await.unwrap(), [true; 1_000]);
    let dead = store
        .list_pending(group, Some(PendingState::Dead), None, 1_000)
        .await
        .unwrap();
    let is_updated = |dead: &&PendingMessage| {
        dead.error == error(&dead.message) && (&dead.notes[..], &dead.lane[..]) == ("$notes", "$lane")
    };
    assert_eq!(dead.iter().filter(is_updated).count(), 1_000);
}

#[tokio::test]
async fn take_reads_little_of_a_large_backlog() {
    const BACKLOG: usize = 1_500;
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    place.inbox().await;
    // So that takes have the time to look past a busy key, however slow the machine is.
    let store = MongoInbox::builder(place.database.clone()).longest_wait(HOUR);
    let store = store.build().unwrap();
    let reads = async || reads(&place).await;
    for kind in ["no keys", "many keys", "one key", "one unmarked key", "dead", "delayed"] {
        let queues = Queues(Inbox::new(store.clone(), kind).unwrap());
        let message = |number: usize| {
            let state = if kind == "dead" {
                PendingState::Dead
            } else {
                PendingState::Waiting
            };
            let message = Message::new(id(&number.to_string()), "");
            let mut message = PendingMessage::new(queues.0.group().clone(), message, state);
            message.ordering_key = match kind {
                "no keys" => None,
                "many keys" => Some((number % 500).to_string()),
                _ => Some("a".into()),
            };
            message
        };
        let messages: Vec<PendingMessage> = (0..BACKLOG).map(message).collect();
        let delay = if kind == "delayed" { HOUR } else { Duration::ZERO };
        let mut tx = store.begin().await.unwrap();
        let batch: Vec<_> = messages.iter().map(|message| (message, delay)).collect();
        store.park_batch(&mut tx, &batch).await.unwrap();
        queues.commit(tx).await;
        if kind == "one unmarked key" {
            // As after single enqueues.
            let (pending, unmark) = (
                place.collection("inbox_pending"),
                doc! { "$set": { "state": "waiting" } },
            );
            pending.update_many(doc! { "_id.group": kind }, unmark).await.unwrap();
        }
        queues.commit(queues.enqueuing(&["x"]).await).await;
        let first = queues.take(Take::new(2, HOUR)).await;
        let has_other_key = first.iter().any(|taken| taken.message.original_id == "x");
        assert_eq!(has_other_key, !kind.ends_with("keys"), "{kind}");

        let before = reads().await;
        queues.commit(queues.enqueuing(&["y"]).await).await;
        assert!(!queues.take(Take::new(2, HOUR).per_key(2)).await.is_empty(), "{kind}");
        let mut tx = store.begin().await.unwrap();
        store
            .blocked_keys(&mut tx, queues.0.group(), &["a".into()])
            .await
            .unwrap();
        store.rollback(tx).await.unwrap();
        store
            .list_pending(queues.0.group(), None, Some(&first[0]), 2)
            .await
            .unwrap();
        let read = reads().await - before;
        assert!(read < 400, "{kind}: {read} index entries and documents");
    }
}
