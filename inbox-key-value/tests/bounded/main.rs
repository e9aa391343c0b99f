//! The engine on a distributed database: its transactions stay below a limit, and its calls do not grow with a backlog.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod calls;
mod database;
mod lanes;
mod renewals;
mod sizes;
mod timers;

use std::time::Duration;

use inbox_core::{BoxError, Inbox, Lease, NewMessage, Pending, Take, Transactions};
use inbox_key_value::{KeyValueInbox, TransactionLimit};

use self::database::Database;

type Billing = Inbox<KeyValueInbox<Database>>;
type Test<T = ()> = Result<T, BoxError>;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

/// Those of etcd, and the lowest that `setup` accepts.
const LIMITS: [TransactionLimit; 2] = [
    TransactionLimit::new(128, 1_500_000),
    TransactionLimit::new(32, 100_000),
];

async fn open(database: Database) -> Test<Billing> {
    let inbox = Inbox::new(KeyValueInbox::new(database), "billing")?;
    inbox.setup().await?;
    Ok(inbox)
}

fn messages(name: &str, count: usize) -> impl Iterator<Item = NewMessage> {
    (0..count).map(move |number| NewMessage::new(format!("{name}-{number}"), "").unwrap())
}

/// Gives every second message one of `keys` ordering keys.
fn with_keys(messages: impl Iterator<Item = NewMessage>, keys: usize) -> impl Iterator<Item = NewMessage> {
    messages.enumerate().map(move |(number, message)| match number % 2 {
        0 => message.ordering_key((number / 2 % keys).to_string()),
        _ => message,
    })
}

async fn enqueue(inbox: &Billing, messages: impl Iterator<Item = NewMessage>) -> Test {
    let (store, messages) = (inbox.store(), messages.collect::<Vec<_>>());
    for batch in messages.chunks(store.largest_batch().map_or(1_000, usize::from)) {
        let mut tx = store.begin().await?;
        inbox.enqueue_batch(&mut tx, batch).await?;
        store.commit(tx).await?;
        // The simulated clock would stand still.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

/// Leases all that is due, for a second.
async fn take_all(inbox: &Billing) -> Test<Vec<Lease>> {
    let take = Take::new(1_000, SECOND).per_key(1_000);
    let mut leases = Vec::new();
    loop {
        let taken = inbox.store().take_batch(inbox.group(), &take).await?.messages;
        if taken.is_empty() {
            return Ok(leases);
        }
        leases.extend(taken.iter().map(|pending| pending.message.lease()));
    }
}
