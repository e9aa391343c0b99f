//! Takes, purges and reads that want the same documents.

use std::cell::Cell;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use inbox_core::{Delivery, Inbox, Lease, NewMessage, Pending, Purge, Take, Transactions};
use inbox_mongodb::MongoInbox;
use inbox_mongodb::mongodb::bson::{DateTime, Document, doc};
use inbox_mongodb::mongodb::event::EventHandler;
use inbox_mongodb::mongodb::event::command::CommandEvent;
use inbox_mongodb::mongodb::{ClientSession, options::ClientOptions};
use inbox_test_servers::MongoDb;
use inbox_test_support::OneMessage;
use parking_lot::Mutex;

use crate::place::{HOUR, Place, TIMEOUT, fail, id};

/// The names of the commands that have failed.
#[derive(Clone, Default)]
struct Failures(Arc<Mutex<Vec<String>>>);

impl Failures {
    async fn inbox(&self, place: &Place, group: &str) -> Inbox<MongoInbox> {
        let (mut options, failures) = (ClientOptions::parse(&place.url).await.unwrap(), self.clone());
        options.command_event_handler = Some(EventHandler::callback(move |event| {
            if let CommandEvent::Failed(failed) = event {
                failures.0.lock().push(failed.command_name);
            }
        }));
        Inbox::new(MongoInbox::connect_with(options).await.unwrap(), group).unwrap()
    }

    fn count(&self, command: &str) -> usize {
        self.0.lock().iter().filter(|name| *name == command).count()
    }
}

async fn enqueue(inbox: &Inbox<MongoInbox>, messages: usize, keys: Option<usize>) {
    let message = |number: usize| {
        let mut message = NewMessage::new(number.to_string(), "").unwrap();
        message.ordering_key = keys.map(|keys| (number % keys).to_string());
        message
    };
    let mut tx = inbox.store().begin().await.unwrap();
    let messages: Vec<NewMessage> = (0..messages).map(message).collect();
    inbox.enqueue_batch(&mut tx, messages).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
}

/// Returns a transaction that has written a document, like that of a process that has crashed.
async fn lock(place: &Place, collection: &str, name: &str) -> ClientSession {
    let mut session = place.database.client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let filter: Document = doc! { "_id.id": inbox_mongodb::stored_id(id(name)) };
    let collection = place.collection(collection);
    let update = collection.update_one(filter, doc! { "$set": { "locked": true } });
    assert_eq!(update.session(&mut session).await.unwrap().modified_count, 1);
    session
}

#[tokio::test]
async fn eight_takers_get_whole_batches_and_do_not_write_the_same_messages() {
    const MESSAGES: usize = 400;
    const BATCH: u32 = 40;
    let place = Place::new().await;
    place.inbox().await;
    for keys in [Some(20), None] {
        let failures = Failures::default();
        let inbox = failures.inbox(&place, &format!("{keys:?}")).await;
        enqueue(&inbox, MESSAGES, keys).await;
        let (finished, batches) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let relay = async |_| {
            while finished.load(Ordering::SeqCst) < MESSAGES {
                let take = Take::new(BATCH, HOUR).per_key(BATCH);
                let taken = inbox.store().take_batch(inbox.group(), &take).await.unwrap();
                let leases: Vec<Lease> = taken.messages.iter().map(|one| one.message.lease()).collect();
                if leases.is_empty() {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
                inbox.store().finish_batch(inbox.group(), &leases).await.unwrap();
                finished.fetch_add(leases.len(), Ordering::SeqCst);
                batches.fetch_add(1, Ordering::SeqCst);
            }
        };
        let ended = tokio::time::timeout(TIMEOUT, join_all((0..8).map(relay))).await;
        let (fewest, batches) = (MESSAGES / BATCH as usize, batches.into_inner());
        let conflicts = failures.count("update");
        assert!(
            ended.is_ok() && batches <= 2 * fewest && conflicts <= fewest,
            "{keys:?} keys: {batches} batches, {conflicts} conflicts"
        );
        assert_eq!(finished.into_inner(), MESSAGES);
    }
}

#[tokio::test]
async fn take_outlasts_the_turn_of_a_crashed_process_and_passes_over_its_messages() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    enqueue(&inbox, 2, None).await;
    let mut crashed = lock(&place, "inbox_pending", "0").await;
    let slot = DateTime::now().timestamp_millis() / 2_000;
    let turn = [slot, slot + 1].map(|slot| doc! { "_id": { "turn": "billing", "slot": slot } });
    let pending = place.collection("inbox_pending");
    pending.insert_many(turn).session(&mut crashed).await.unwrap();

    let taken = inbox.store().take(inbox.group(), 2, HOUR).await.unwrap();
    assert!(
        DateTime::now().timestamp_millis() / 2_000 >= slot + 2,
        "it has ignored the turn"
    );
    assert_eq!(taken[0].message.original_id, "1");
    assert_eq!(pending.count_documents(doc! {}).await.unwrap(), 2);
}

/// Counts the queries for pending messages, including each statement of an update, and each run of a `$lookup`.
async fn queries(place: &Place) -> i64 {
    let sum = doc! { "$group": { "_id": null, "queries": { "$sum": "$accesses.ops" } } };
    let pending = place.collection("inbox_pending");
    let mut sums = pending.aggregate([doc! { "$indexStats": {} }, sum]).await.unwrap();
    assert!(sums.advance().await.unwrap());
    sums.current().get_i64("queries").unwrap()
}

/// The takes of a group run one after another, so their cost limits all its relays together.
#[tokio::test]
async fn take_costs_one_query_per_free_key_and_none_per_busy_key() {
    const KEYS: usize = 100;
    let place = Place::new().await;
    let inbox = place.inbox().await;
    enqueue(&inbox, 4 * KEYS, Some(KEYS)).await;
    let (pending, waiting) = (place.collection("inbox_pending"), doc! { "state": "waiting" });
    let store = MongoInbox::builder(place.database.clone()).longest_wait(HOUR);
    let store = store.build().unwrap();
    for (messages, expected) in [(KEYS, 100..120), (0, 1..10)] {
        // As after single enqueues.
        let unmark = pending.update_many(doc! { "state": "behind" }, doc! { "$set": &waiting });
        assert!(unmark.await.unwrap().modified_count >= 2 * KEYS as u64);
        let before = queries(&place).await;
        assert_eq!(store.take(inbox.group(), 500, HOUR).await.unwrap().len(), messages);
        let queries = queries(&place).await - before;
        assert!(expected.contains(&queries), "{queries} queries for {messages} messages");
    }
}

#[tokio::test]
async fn take_costs_no_query_for_further_keys_once_it_is_full() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    enqueue(&inbox, 96 * 10, Some(96)).await;
    let store = MongoInbox::builder(place.database.clone()).longest_wait(HOUR);
    let store = store.build().unwrap();
    let mut keys = HashSet::new();
    for _ in 0..2 {
        let before = queries(&place).await;
        let taken = store
            .take_batch(inbox.group(), &Take::new(320, HOUR).per_key(10))
            .await
            .unwrap()
            .messages;
        let queries = queries(&place).await - before;
        assert_eq!(taken.len(), 320);
        assert!((32..48).contains(&queries), "{queries} queries");
        keys.extend(taken.into_iter().map(|pending| pending.ordering_key));
    }
    assert_eq!(keys.len(), 64);
}

#[tokio::test]
async fn take_fills_up_from_the_free_keys_while_most_are_busy() {
    let inbox = Place::new().await.inbox().await;
    enqueue(&inbox, 400, Some(20)).await;
    assert_eq!(inbox.store().take(inbox.group(), 18, HOUR).await.unwrap().len(), 18);
    let take = Take::new(40, HOUR).per_key(40);
    let taken = inbox.store().take_batch(inbox.group(), &take).await.unwrap();
    assert_eq!(taken.messages.len(), 40);
}

/// A relay cancels a take that lasts too long, and then has nothing to publish.
#[tokio::test]
async fn take_on_a_slow_server_is_content_with_the_first_free_keys() {
    const KEYS: usize = 200;
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    let inbox = place.inbox().await;
    enqueue(&inbox, 5 * KEYS, Some(KEYS)).await;
    // As after single enqueues.
    let (pending, waiting) = (place.collection("inbox_pending"), doc! { "state": "waiting" });
    pending.update_many(doc! {}, doc! { "$set": &waiting }).await.unwrap();

    // The second take has to read past the keys of the first.
    for _ in 0..2 {
        let delay = i64::try_from(TIMEOUT.as_millis() / 5).unwrap();
        // This delays the look for a due message, and then one for candidates.
        fail(
            &place,
            "aggregate",
            2,
            doc! { "blockConnection": true, "blockTimeMS": delay },
        )
        .await;
        let taken = inbox.store().take(inbox.group(), 500, HOUR).await.unwrap();
        assert!((1..KEYS / 2).contains(&taken.len()), "{} keys", taken.len());
        let unmarked = pending.count_documents(waiting.clone()).await.unwrap();
        assert!(unmarked > 3 * KEYS as u64, "it has looked further: {unmarked} are left");
    }
}

#[tokio::test]
async fn purges_pass_over_the_records_that_another_transaction_has() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    let mut tx = inbox.store().begin().await.unwrap();
    let deliveries: Vec<Delivery> = (0..600).map(|number| id(&number.to_string()).into()).collect();
    inbox.try_claim_batch(&mut tx, &deliveries).await.unwrap();
    inbox.store().commit(tx).await.unwrap();

    let mut other = lock(&place, "inbox_events", "0").await;
    let hasty = MongoInbox::builder(place.database.clone()).longest_wait(Duration::from_secs(1));
    let hasty = Inbox::new(hasty.build().unwrap(), "billing").unwrap();
    let mut purge = Purge::everything();
    purge.step = 100.try_into().unwrap();
    let removed = join_all((0..4).map(|_| Box::pin(hasty.purge_with(purge.clone(), |_| ())))).await;
    let removed: u64 = removed.into_iter().map(Result::unwrap).sum();
    assert!(removed >= 500, "{removed}");
    other.abort_transaction().await.unwrap();
    assert_eq!(inbox.purge_with(purge, |_| ()).await.unwrap(), 600 - removed);
}

/// A query that yields continues in a newer snapshot, in which a message may have moved to an index range that the query
/// has already read. A drain would then end with that message unpublished.
#[tokio::test]
async fn lists_and_counts_have_each_message_once_while_its_state_changes() {
    const MESSAGES: usize = 200;
    let server = MongoDb::start();
    let place = Place::at(server.url("shop")).await;
    let inbox = place.inbox().await;
    enqueue(&inbox, MESSAGES, None).await;
    let yield_always = doc! { "setParameter": 1, "internalQueryExecYieldIterations": 1 };
    place.admin(yield_always).await.unwrap();

    let has_ended = Cell::new(false);
    let change = async {
        for state in ["running", "waiting"].repeat(20) {
            let (pending, update) = (place.collection("inbox_pending"), doc! { "$set": { "state": state } });
            pending.update_many(doc! {}, update).await.unwrap();
        }
        has_ended.set(true);
    };
    let list = async {
        while !has_ended.get() {
            assert_eq!(inbox.list_pending(None, None, 1_000).await.unwrap().len(), MESSAGES);
        }
    };
    let count = async {
        while !has_ended.get() {
            let counts = inbox.count_pending().await.unwrap();
            assert_eq!(counts.waiting + counts.running, MESSAGES as u64);
        }
    };
    tokio::join!(change, list, count);
}
