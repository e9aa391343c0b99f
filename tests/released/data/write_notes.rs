//! Adds the notes of interruptions and waits to the fixtures from 45e2041 on. It compiles as an example of these commits:
//! see README.md.

mod notes;

use std::time::Duration;

use inbox::mongodb::MongoInbox;
use inbox::mysql::{MySqlInbox, sqlx};
use inbox::postgres::PostgresInbox;
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox::{
    BoxError, Consumer, Inbox, MemoryBroker, Message, NewMessage, Pending, PendingState, Transactions, Upkeep,
};
use inbox_consumer::Broker;
use tokio::sync::Notify;

use notes::{AWAITING_TURN, INTERRUPTED, Noted, SUSPECT, UNKNOWN_TYPE, route_with_one_attempt};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let url = std::env::args().nth(1).ok_or("pass the store's URL")?;
    match url.split_once(':').ok_or("the URL has no scheme")? {
        ("postgres", _) => write(PostgresInbox::new(sqlx::PgPool::connect(&url).await?)).await,
        ("mysql", _) => write(MySqlInbox::new(sqlx::MySqlPool::connect(&url).await?)).await,
        ("mongodb", _) => write(MongoInbox::connect(&url).await?).await,
        ("redis", _) => write(RedisInbox::connect(&*url).await?).await,
        ("sqlite", path) => write(SqliteInbox::open(path).await?).await,
        ("redb", path) => write(inbox_key_value::KeyValueInbox::new(custom_store::Redb::open(path)?)).await,
        _ => Err("unknown scheme".into()),
    }
}

async fn write<S: Transactions + Pending + Upkeep + Clone>(store: S) -> Result<(), BoxError> {
    store.setup().await?;
    let inbox = |noted: Noted| Inbox::new(store.clone(), noted.group).unwrap();

    let interrupted = inbox(INTERRUPTED);
    enqueue(&interrupted, "order-1").await?;
    let take = || store.take(interrupted.group(), 1, Duration::from_secs(1));
    let first = take().await?.remove(0);
    store
        .fail(
            &first.key(),
            first.message.token,
            "no such product",
            Some(Duration::ZERO),
        )
        .await?;
    // Nobody renews this lease, as after a crash.
    while take().await?.is_empty() {}
    cancel_in_the_step(MemoryBroker::new(), interrupted).await;

    let broker = MemoryBroker::new();
    broker.publish("orders", "order-1", "{}");
    for _delivery in 0..2 {
        let fetched = broker.fetch(1).await?.remove(0);
        broker.nack(&fetched.receipt, Duration::ZERO).await?;
    }
    cancel_in_the_step(broker, inbox(SUSPECT)).await;

    enqueue(&inbox(AWAITING_TURN), "order-1").await?;
    enqueue(&inbox(AWAITING_TURN), "order-2").await?;
    stop_when_it_waits(inbox(AWAITING_TURN), AWAITING_TURN, "orders").await?;

    enqueue(&inbox(UNKNOWN_TYPE), "order-1").await?;
    stop_when_it_waits(inbox(UNKNOWN_TYPE), UNKNOWN_TYPE, "mails").await?;

    for noted in [INTERRUPTED, SUSPECT, AWAITING_TURN, UNKNOWN_TYPE] {
        noted.find(&inbox(noted)).await.ok_or(noted.group)?;
    }
    Ok(())
}

async fn enqueue<S: Transactions>(inbox: &Inbox<S>, id: &str) -> inbox::Result<()> {
    let mut tx = inbox.store().begin().await?;
    inbox
        .enqueue(&mut tx, NewMessage::new(id, "{}")?.subject("orders"))
        .await?;
    inbox.store().commit(tx).await
}

async fn cancel_in_the_step<S: Transactions>(broker: MemoryBroker, inbox: Inbox<S>) {
    let begun = Notify::new();
    let step = async |_: &Message| {
        begun.notify_one();
        std::future::pending::<Result<(), BoxError>>().await
    };
    let handler = async |_: &mut S::Tx, _: &Message, (): &()| Ok::<_, BoxError>(());
    tokio::select! {
        () = begun.notified() => {}
        ended = Consumer::new(broker, inbox).prepare(step).run(handler) => panic!("{ended:?}"),
    }
}

async fn stop_when_it_waits<S: Transactions + Pending>(
    inbox: Inbox<S>,
    noted: Noted,
    subject: &str,
) -> inbox::Result<()> {
    let consumer = Consumer::from_store(inbox.clone()).until(async move {
        while noted
            .find(&inbox)
            .await
            .is_none_or(|found| found.state != PendingState::Waiting)
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    consumer.run_parallel(route_with_one_attempt(subject)).await.map(drop)
}
