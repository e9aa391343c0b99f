//! Adds messages without an id to the fixtures from d99447e on. It compiles as an example of those commits: see README.md.

mod missing_ids;

use std::sync::Arc;
use std::time::Duration;

use inbox::mongodb::MongoInbox;
use inbox::mysql::{MySqlInbox, sqlx};
use inbox::postgres::PostgresInbox;
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox_consumer::{Consumer, IdSource, MemoryBroker, Routes};
use inbox_core::{BoxError, Error, Inbox, Message, MessageId, Pending, Transactions, Upkeep};
use tokio::sync::Notify;

use missing_ids::{
    CASES, CONCURRENCY_LIMITED, Case, FAILED_AGAIN, FAILED_DUPLICATE, FIRST, HELD, LATE_ID, LIKELY_DUPLICATE,
    NOT_RETRIED, RATE_LIMITED, SECOND, SUBJECT, broker_with_fallback, drain, publish_event, retry,
};

const HOUR: Duration = Duration::from_secs(3600);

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
    let inbox = |case: Case| Inbox::new(store.clone(), case.group).unwrap();
    let failing = || Routes::new(()).on(SUBJECT, fail);

    for case in CASES {
        let broker = MemoryBroker::new().ids(IdSource::header("Message-Id"));
        publish_event(&broker);
        publish_event(&broker);
        drain(&inbox(case), broker, failing()).await;
    }
    for case in [LIKELY_DUPLICATE, FAILED_DUPLICATE] {
        let broker = broker_with_fallback();
        publish_event(&broker);
        drain(&inbox(case), broker, failing()).await;
        assert!(inbox(case).discard(MessageId::new(LATE_ID)?).await?);
    }
    // A likely duplicate reaches the handler only on its second retry.
    for case in [FAILED_AGAIN, LIKELY_DUPLICATE, FAILED_DUPLICATE, FAILED_DUPLICATE] {
        retry(&inbox(case), FIRST).await;
        drain(&inbox(case), broker_with_fallback(), failing()).await;
    }
    for case in [RATE_LIMITED, CONCURRENCY_LIMITED] {
        retry_behind_limit(inbox(case), case).await?;
    }
    retry(&inbox(HELD), FIRST).await;
    Consumer::new(broker_with_fallback(), inbox(HELD))
        .until(wait_for(inbox(HELD), HELD))
        .run_parallel(Routes::new(()).on(HELD.route(HOUR), hold_back))
        .await?;

    for case in CASES {
        assert!(case.matches(&inbox(case), FIRST).await, "{}", case.group);
        assert!(NOT_RETRIED.matches(&inbox(case), SECOND).await, "{}", case.group);
    }
    Ok(())
}

/// Controls an unrelated message that uses up the route's limit.
#[derive(Default)]
struct Blocker {
    started: Notify,
    release: Notify,
}

async fn retry_behind_limit<S: Transactions + Pending>(inbox: Inbox<S>, case: Case) -> Result<(), BoxError> {
    let blocker = Arc::new(Blocker::default());
    let routes = Routes::new(Arc::clone(&blocker)).on_prepared(case.route(HOUR), block, succeed);
    let broker = broker_with_fallback();
    broker.publish(SUBJECT, "blocker", "{}");
    let consumer = Consumer::new(broker, inbox.clone()).concurrency(2).until(async move {
        blocker.started.notified().await;
        retry(&inbox, FIRST).await;
        wait_for(inbox, case).await;
        blocker.release.notify_one();
    });
    assert_eq!(consumer.run_parallel(routes).await?.processed, 1);
    Ok(())
}

async fn wait_for<S: Pending>(inbox: Inbox<S>, case: Case) {
    while !case.matches(&inbox, FIRST).await {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Blocks in the step, because an open transaction would lock a single-writer store.
async fn block((): (), blocker: &Arc<Blocker>, _: &Message) -> Result<(), BoxError> {
    blocker.started.notify_one();
    blocker.release.notified().await;
    Ok(())
}

async fn succeed<Tx>(_: &mut Tx, (): ()) -> Result<(), BoxError> {
    Ok(())
}

async fn fail<Tx>(_: &mut Tx, (): ()) -> Result<(), BoxError> {
    Err(Error::poison("no such product").into())
}

async fn hold_back<Tx>(_: &mut Tx, (): ()) -> Result<(), BoxError> {
    Err(Error::hold_back(360 * 24 * HOUR, "too many requests").into())
}
