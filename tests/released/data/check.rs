//! Reads the data that `write.rs` has stored, and works it off. The tests of each store run this on their fixture.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use inbox_consumer::{Outbox, Publisher};
use inbox_core::store::change_one;
use inbox_core::{
    Answer, BoxError, Enqueued, ErrorKind, Fingerprint, Inbox, Message, Outcome, Pending, PendingChange, PendingFilter,
    PendingMessage, PendingState, Result, SchemaVersion, Transactions, Upkeep, async_trait,
};

use crate::messages::{ANSWER, DELIVERED, ERROR, GROUP, SIGNS, consume, follow_up, id, key, payload};

/// The pending messages without a sign of effects.
const PENDING: [(&str, PendingState); 8] = [
    ("running", PendingState::Running),
    ("leased", PendingState::Leased),
    ("delayed", PendingState::Waiting),
    ("c/waiting", PendingState::Waiting),
    ("c/behind-1", PendingState::Waiting),
    ("c/behind-2", PendingState::Waiting),
    ("d/dead", PendingState::Dead),
    ("e/discarded", PendingState::Discarded),
];

/// `store` contains the migrated fixture. Another `setup` must change nothing.
pub(crate) async fn opens_whole_and_is_worked_off<S: Transactions + Pending + Upkeep>(store: S, version: Option<u32>) {
    let inbox = Inbox::new(store, GROUP).unwrap();
    let outbox = Outbox::new(&inbox).unwrap();
    let all = async {
        assert_is_whole(&inbox, version).await;
        assert_follow_ups_keep_their_ids(&outbox).await;
        inbox.setup().await.unwrap();
        assert_is_whole(&inbox, version).await;
        work_off(&inbox).await;
        relay(&outbox).await;
    };
    let patience = Duration::from_secs(300);
    tokio::time::timeout(patience, Box::pin(all)).await.unwrap();
}

async fn assert_is_whole<S: Transactions + Pending + Upkeep>(inbox: &Inbox<S>, version: Option<u32>) {
    let found = inbox.store().schema_version().await.unwrap();
    assert_eq!(found, version.map(SchemaVersion::new));
    inbox.probe().await.unwrap();
    // A check gives up after two seconds, which a server that other tests share can need. The caller limits the total time.
    let health = loop {
        match inbox.check().await {
            Err(error) if error.kind() == ErrorKind::Unavailable => eprintln!("{error}"),
            checked => break checked.unwrap(),
        }
    };
    assert!(health.is_healthy(), "{health}");

    for name in DELIVERED {
        assert!(inbox.find(id(name)).await.unwrap().is_some(), "{name}");
    }
    let record = inbox.find(id("answered")).await.unwrap().unwrap();
    assert_eq!(record.fingerprint, Some(Fingerprint::of("order")));
    let again = async |_: &mut S::Tx| Ok::<_, BoxError>("another answer");
    let answer = inbox.process_with_answer(id("answered").with_payload("order"), again);
    assert!(matches!(answer.await.unwrap(), Answer::Repeated(answer) if answer == ANSWER));

    for (name, state) in PENDING {
        let pending = inbox.find_pending(id(name)).await.unwrap().unwrap();
        assert_eq!((pending.state, pending.may_have_effects()), (state, false), "{name}");
        if state != PendingState::Leased {
            assert_eq!(pending.message.payload, payload(name));
        }
        if DELIVERED.contains(&name) {
            assert_eq!(pending.ordering_key, Some(key(name)));
            assert_eq!(pending.message.subject, "orders");
            assert_eq!(pending.message.headers.get("Shop"), Some("Zürich"));
            assert_eq!(pending.error.contains(ERROR), !name.contains("behind"), "{pending:?}");
            assert_eq!(pending.is_poison(), state != PendingState::Waiting, "{pending:?}");
        }
    }
    for (number, sign) in SIGNS.iter().enumerate() {
        let pending = inbox.find_pending(id(&format!("effects-{number}"))).await;
        let pending = pending.unwrap().unwrap();
        assert!(pending.error.ends_with(sign) && pending.may_have_effects(), "{sign}");
    }
    let all = inbox.list_pending(None, None, 100).await.unwrap();
    assert_eq!(all.len(), PENDING.len() + SIGNS.len());
}

/// The first follow-up is published, and the others are in the outbox.
async fn assert_follow_ups_keep_their_ids<S: Transactions>(outbox: &Outbox<S>) {
    let store = outbox.inbox().store();
    for name in &DELIVERED[..3] {
        let mut cause = Message::new(id(name), payload(name));
        cause.original_id = (*name).into();
        let mut tx = store.begin().await.unwrap();
        let sent = outbox.send(&mut tx, follow_up(outbox, &cause)).await;
        assert_eq!(sent.unwrap(), Enqueued::Duplicate, "{name}");
        store.commit(tx).await.unwrap();
    }
}

/// Retries what an operator may retry, and delivers all messages of the broker again.
async fn work_off<S: Transactions + Pending>(inbox: &Inbox<S>) {
    for (state, expected) in [(PendingState::Dead, "d/dead"), (PendingState::Discarded, "e/discarded")] {
        let selection = inbox.select(&PendingFilter::new().state(state)).await.unwrap();
        let retried = inbox.apply(PendingChange::Retry, &selection, |_| ()).await.unwrap();
        assert_eq!(retried.ids(), [id(expected)]);
    }
    make_due(inbox).await;
    let counts = consume(inbox, &DELIVERED, |counts| counts.processed >= 7, |_| Ok(())).await;
    assert_eq!((counts.processed, counts.duplicates, counts.failed), (7, 8, 0));

    let work = async |_| Ok::<_, BoxError>(());
    let finish = async |_: &mut S::Tx, (): &()| Ok::<_, BoxError>(());
    let leased = inbox.process_leased(id("leased"), Duration::from_secs(300), work, finish);
    assert!(matches!(leased.await.unwrap(), Outcome::Processed(())));

    let left = inbox.list_pending(None, None, 100).await.unwrap();
    assert_eq!(left.len(), SIGNS.len());
    assert!(left.iter().all(PendingMessage::may_have_effects));
}

/// Ends the delays and leases that have not ended yet. This machine's clock may be behind the one that wrote them.
pub(crate) async fn make_due<S: Pending>(inbox: &Inbox<S>) {
    for pending in inbox.list_pending(None, None, 100).await.unwrap() {
        if pending.available_at.is_some_and(|due| due > SystemTime::now()) {
            let (store, key) = (inbox.store(), pending.key());
            let is_due = match pending.state {
                PendingState::Waiting => change_one(store, &key, PendingChange::Retry).await,
                _ => store
                    .renew_batch(key.group(), &[pending.message.lease()], Duration::ZERO)
                    .await
                    .map(|renewed| renewed == [true]),
            };
            assert!(is_due.unwrap(), "{pending:?}");
        }
    }
}

#[derive(Default)]
struct Published(Mutex<Vec<Message>>);

#[async_trait]
impl Publisher for Published {
    async fn publish(&self, messages: &[&Message]) -> Vec<Result<()>> {
        self.0.lock().unwrap().extend(messages.iter().copied().cloned());
        messages.iter().map(|_| Ok(())).collect()
    }
}

/// The follow-ups show that each handler has committed once, and in which order.
async fn relay<S: Transactions + Pending>(outbox: &Outbox<S>) {
    make_due(outbox.inbox()).await;
    let (published, waiting) = (Arc::new(Published::default()), outbox.clone());
    let drained = async move { assert_eq!(waiting.drained().await.unwrap().dead, 0) };
    outbox.relay(published.clone()).until(drained).run().await.unwrap();

    let mut messages = published.0.lock().unwrap();
    // Stable, so the order within each key stays.
    messages.sort_by_key(|message| message.key().unwrap().to_vec());
    let payloads: Vec<_> = messages.iter().map(|message| message.payload.clone()).collect();
    let expected = [&DELIVERED[1..7], &["delayed", "e/discarded", "running"]].concat();
    assert_eq!(payloads, expected.into_iter().map(payload).collect::<Vec<_>>());
}
