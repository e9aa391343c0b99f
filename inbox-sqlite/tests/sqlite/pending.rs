//! Backlogs, limits and renewals of pending messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use inbox_core::{ErrorKind, Inbox, Lease, Message, Pending, PendingMessage, PendingState, Result, Take, Transactions};
use inbox_sqlite::SqliteInbox;
use inbox_sqlite::rusqlite::limits::Limit;
use inbox_test_support::OneMessage;

use crate::{Database, id};

const HOUR: Duration = Duration::from_secs(60 * 60);

/// Returns the ordering key and the delay of a message from its number, which counts down to 0.
type Shape = fn(u32) -> (String, Duration);

const ONE_KEY: Shape = |_| ("key".into(), Duration::ZERO);
const MANY_KEYS: Shape = |number| (number.to_string(), Duration::ZERO);
const MOST_BLOCKED: Shape = |number| {
    (
        (number / 10).to_string(),
        HOUR * u32::from(number > 9 && number % 10 == 9),
    )
};

async fn park(inbox: &Inbox<SqliteInbox>, count: u32, shape: Shape) -> Result<()> {
    let mut tx = inbox.store().begin().await?;
    for number in (0..count).rev() {
        let (key, delay) = shape(number);
        let message = Message::new(id(&number.to_string()), []);
        assert!(inbox.try_claim(&mut tx, message.id).await?.is_new());
        let mut parked = PendingMessage::new(inbox.group().clone(), message, PendingState::Waiting);
        parked.ordering_key = Some(key);
        assert!(inbox.store().park(&mut tx, &parked, delay).await?);
    }
    inbox.store().commit(tx).await
}

async fn take(inbox: &Inbox<SqliteInbox>, lease: Duration) -> Vec<Lease> {
    let taken = inbox
        .store()
        .take_batch(inbox.group(), &Take::new(10, lease).per_key(10))
        .await;
    taken
        .unwrap()
        .messages
        .iter()
        .map(|taken| taken.message.lease())
        .collect()
}

/// Returns how many steps SQLite needs to take and settle ten messages, and to list the lanes.
async fn steps(backlog: u32, shape: Shape) -> u64 {
    let inbox = Inbox::new(SqliteInbox::open(":memory:").await.unwrap(), "group").unwrap();
    let (store, steps) = (inbox.store(), Arc::new(AtomicU64::new(0)));
    inbox.setup().await.unwrap();
    park(&inbox, backlog, shape).await.unwrap();
    let fill_closed_lanes = "
        INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, token, available_at, lane)
        SELECT randomblob(16), consumer_group, state, 0, 0, 0, position % 3 FROM inbox_pending";
    let tx = store.begin().await.unwrap();
    tx.execute_batch(fill_closed_lanes).unwrap();
    store.commit(tx).await.unwrap();
    let counter = Arc::clone(&steps);
    let count = move || {
        counter.fetch_add(1, Ordering::Relaxed);
        false
    };
    let _ = store.begin().await.unwrap().progress_handler(1, Some(count));

    let leases = take(&inbox, HOUR).await;
    assert_eq!(leases.len(), 10);
    assert_eq!(store.lanes(inbox.group(), None, 10).await.unwrap(), ["2", "1", "0"]);
    let mut tx = store.begin().await.unwrap();
    store
        .blocked_keys(&mut tx, inbox.group(), &["other".into()])
        .await
        .unwrap();
    store.settle_batch(&mut tx, inbox.group(), &leases).await.unwrap();
    steps.load(Ordering::Relaxed)
}

#[tokio::test]
async fn work_per_message_does_not_depend_on_the_backlog() {
    for shape in [ONE_KEY, MANY_KEYS, MOST_BLOCKED] {
        let (small, large) = (steps(30, shape).await, steps(3000, shape).await);
        assert!(large < small * 11 / 10, "{large} steps instead of {small}");
    }
}

#[tokio::test]
async fn leases_are_renewed_while_another_handler_holds_the_write_lock() {
    for commit in [true, false] {
        let database = Database::new();
        let (inbox, other_process) = (database.inbox().await, database.inbox().await);
        park(&inbox, 2, MANY_KEYS).await.unwrap();
        let mut leases = take(&inbox, Duration::ZERO).await;
        leases[1].token -= 1;

        let store = inbox.store();
        let tx = store.begin().await.unwrap();
        tx.execute_batch("INSERT INTO effects VALUES ('a')").unwrap();
        assert_eq!(
            store.renew_batch(inbox.group(), &leases, HOUR).await.unwrap(),
            [true, false]
        );
        if commit {
            store.commit(tx).await.unwrap();
        } else {
            store.rollback(tx).await.unwrap();
        }
        assert_eq!(database.effects("a"), u32::from(commit));
        assert_eq!(take(&other_process, HOUR).await[0].id, leases[1].id);
        assert_eq!(take(&other_process, HOUR).await, []);
    }
}

#[tokio::test]
async fn long_key_works_and_too_large_message_is_invalid_input() {
    let database = Database::new();
    let inbox = database.inbox().await;
    let _ = inbox
        .store()
        .begin()
        .await
        .unwrap()
        .set_limit(Limit::SQLITE_LIMIT_LENGTH, 100_000);
    let too_large = park(&inbox, 1, |_| ("k".repeat(200_000), Duration::ZERO)).await;
    assert_eq!(too_large.unwrap_err().kind(), ErrorKind::InvalidInput);
    park(&inbox, 2, |_| ("k".repeat(30_000), Duration::ZERO)).await.unwrap();
    assert_eq!(take(&inbox, HOUR).await.len(), 2);
}

/// Earlier versions know no other way to keep the key blocked, and need a time that they can show.
#[tokio::test]
async fn blocking_dead_letter_is_stored_as_waiting_for_the_year_9999() {
    let database = Database::new();
    let inbox = database.inbox().await;
    park(&inbox, 1, ONE_KEY).await.unwrap();
    let lease = take(&inbox, HOUR).await[0];
    assert!(
        inbox
            .store()
            .block(&inbox.key(lease.id), lease.token, "failed")
            .await
            .unwrap()
    );
    let stored = "SELECT state || ' ' || date(available_at / 1000, 'unixepoch') FROM inbox_pending";
    let stored: String = database.connect().query_row(stored, [], |row| row.get(0)).unwrap();
    assert_eq!(stored, "waiting 9999-01-01");
    let counts = inbox.count_pending().await.unwrap();
    assert_eq!((counts.waiting, counts.dead), (0, 1));
    assert_eq!(inbox.check().await.unwrap().findings(), []);
}
