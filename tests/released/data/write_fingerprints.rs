//! Adds a consumer's fingerprints to the fixtures from 6deadf7 on. It compiles as an example of these commits: see
//! README.md.

mod fingerprints;

use inbox::mongodb::MongoInbox;
use inbox::mysql::{MySqlInbox, sqlx};
use inbox::postgres::PostgresInbox;
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox::{BoxError, Inbox, Message, Transactions, Upkeep};

use fingerprints::{DELIVERED, GROUP, consumer_of};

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

async fn write<S: Transactions + Upkeep>(store: S) -> Result<(), BoxError> {
    let inbox = Inbox::new(store, GROUP)?;
    inbox.setup().await?;
    for message in DELIVERED {
        let handler = async |_: &mut S::Tx, _: &Message| Ok::<_, BoxError>(());
        consumer_of(&inbox, &[message]).run(handler).await?;
    }
    Ok(())
}
