//! Writes the fixtures of the releases from 09cf252 on. It compiles as an example of these commits: see README.md.

mod messages;
mod requests;

use std::time::Duration;

use inbox::mysql::{MySqlInbox, sqlx};
use inbox::postgres::PostgresInbox;
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox::{
    BoxError, Error, Inbox, MemoryBroker, Message, NewMessage, Outbox, Pending, PendingMessage, PendingState,
    Transactions, Upkeep,
};

use messages::{ANSWER, DELIVERED, ERROR, GROUP, SIGNS, consume, id, payload};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let url = std::env::args().nth(1).ok_or("pass the store's URL")?;
    match url.split_once(':').ok_or("the URL has no scheme")? {
        ("postgres", _) => write(PostgresInbox::new(sqlx::PgPool::connect(&url).await?)).await,
        ("mysql", _) => write(MySqlInbox::new(sqlx::MySqlPool::connect(&url).await?)).await,
        #[cfg(feature = "mongodb")]
        ("mongodb", _) => write(inbox::mongodb::MongoInbox::connect(&url).await?).await,
        ("redis", _) => write(RedisInbox::connect(&*url).await?).await,
        ("sqlite", path) => write(SqliteInbox::builder().open(path).await?).await,
        #[cfg(feature = "redb")]
        ("redb", path) => write(inbox_key_value::KeyValueInbox::new(custom_store::Redb::open(path)?)).await,
        ("http", path) => {
            let inbox = Inbox::new(SqliteInbox::builder().open(path).await?, "api")?;
            inbox.setup().await?;
            requests::send_all(&inbox, "1").await;
            Ok(())
        }
        _ => Err("unknown scheme".into()),
    }
}

async fn write<S: Transactions + Pending + Upkeep>(store: S) -> Result<(), BoxError> {
    let inbox = Inbox::new(store, GROUP)?;
    let (store, minute) = (inbox.store(), Duration::from_secs(60));
    inbox.setup().await?;

    // A process has died with these two leases.
    let mut tx = store.begin().await?;
    inbox
        .enqueue(&mut tx, NewMessage::new("running", payload("running"))?)
        .await?;
    store.commit(tx).await?;
    assert_eq!(store.take(inbox.group(), 1, minute).await?.len(), 1);
    let _ = store.acquire(&inbox.key(id("leased")), minute).await?;

    let run = |name: &str| match name {
        "c/waiting" => Err(Error::transient(ERROR)),
        "d/dead" | "e/discarded" => Err(Error::poison(ERROR)),
        _ => Ok(()),
    };
    consume(&inbox, &DELIVERED[..1], |_| true, run).await;
    let outbox = Outbox::new(&inbox)?;
    let relay = outbox.relay(MemoryBroker::new());
    relay.until(async move { drop(outbox.drained().await) }).run().await?;
    consume(&inbox, &DELIVERED[1..], |_| true, run).await;
    assert!(inbox.discard(id("e/discarded")).await?);

    let answer = async |_: &mut S::Tx| Ok::<_, BoxError>(ANSWER);
    let _ = inbox
        .process_with_answer(id("answered").with_payload("order"), answer)
        .await?;

    let mut tx = store.begin().await?;
    let delayed = NewMessage::new("delayed", payload("delayed"))?.delay(Duration::from_secs(360 * 24 * 3600));
    inbox.enqueue(&mut tx, delayed).await?;
    for (number, sign) in SIGNS.iter().enumerate() {
        let name = format!("effects-{number}");
        let mut message = Message::new(id(&name), payload(&name));
        message.original_id = name;
        let _ = inbox.try_claim(&mut tx, message.id).await?;
        let mut pending = PendingMessage::new(inbox.group().clone(), message, PendingState::Dead);
        pending.error = format!("{ERROR}: {sign}");
        assert!(pending.may_have_effects() && store.park(&mut tx, &pending, Duration::ZERO).await?);
    }
    Ok(store.commit(tx).await?)
}
