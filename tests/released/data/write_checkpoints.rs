//! Adds checkpoints to the fixtures from 6abc485 on. It compiles as an example of these commits: see README.md.

mod groups;
mod log;

use std::ops::Range;
use std::time::Duration;

use inbox::mongodb::MongoInbox;
use inbox::mysql::{MySqlInbox, sqlx};
use inbox::postgres::PostgresInbox;
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox::{BoxError, Delivery, Transactions, Upkeep};

use groups::{END, FORGOTTEN, Group, LARGE_END};
use log::{Client, EVEN, id_at};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let urls: Vec<String> = std::env::args().skip(1).collect();
    let scheme = urls.first().and_then(|url| url.split(':').next());
    match scheme.ok_or("pass the URLs of two databases, or of one Redis server")? {
        "postgres" => {
            write_both(&urls, async |url| {
                Ok(PostgresInbox::new(sqlx::PgPool::connect(url).await?))
            })
            .await
        }
        "mysql" => {
            write_both(&urls, async |url| {
                Ok(MySqlInbox::new(sqlx::MySqlPool::connect(url).await?))
            })
            .await
        }
        "mongodb" => write_both(&urls, async |url| Ok(MongoInbox::connect(url).await?)).await,
        "sqlite" => write_both(&urls, async |url| Ok(SqliteInbox::open(&url["sqlite:".len()..]).await?)).await,
        #[cfg(feature = "redb")]
        "redb" => {
            let open = async |url: &str| Ok(custom_store::Redb::open(&url["redb:".len()..])?);
            write_both(&urls, async |url| open(url).await.map(inbox_key_value::KeyValueInbox::new)).await
        }
        "redis" => {
            let builder = RedisInbox::builder().prefix("{shop}:inbox");
            let shards = builder.connect_shards(&urls[0].parse()?, 2).await?;
            write(RedisInbox::connect(&*urls[0]).await?, shards.stores()).await
        }
        _ => Err("unknown scheme".into()),
    }
}

/// The first database has the groups without shards, and is also the first shard.
async fn write_both<S: Transactions + Upkeep + Clone>(
    urls: &[String],
    open: impl AsyncFn(&str) -> Result<S, BoxError>,
) -> Result<(), BoxError> {
    let shards = [open(&urls[0]).await?, open(&urls[1]).await?];
    write(shards[0].clone(), &shards).await
}

async fn write<S: Transactions + Upkeep + Clone>(store: S, shards: &[S]) -> Result<(), BoxError> {
    for store in shards.iter().chain([&store]) {
        store.setup().await?;
    }
    let alone = |name| Group::new(name, std::slice::from_ref(&store), None);

    finish(alone("stopped"), 0..END, "").await;
    let forgotten = finish(alone("forgotten"), 0..END, "").await;
    assert!(forgotten.inboxes[0].forget(id_at(FORGOTTEN)).await?);
    let paused = finish(alone("paused"), 0..END, "").await;
    assert!(paused.inboxes[0].pause().await?);
    let reset = finish(alone("reset"), 0..END, "").await;
    assert_eq!(reset.inboxes[0].reset_checkpoints().await?, 1);

    crash(alone("crashed")).await;
    let released = crash(alone("released")).await;
    assert_eq!(released.inboxes[0].release_checkpoints(Duration::ZERO).await?, 1);

    let filtered = finish(alone("filtered"), 0..END / 2 + 1, EVEN).await;
    finish(filtered, END / 2 + 1..END, "").await;

    // A survey covers every other message, and then the records are purged.
    let (large, even) = (alone("large"), (0..LARGE_END).step_by(2));
    let deliveries: Vec<Delivery> = even.clone().map(|position| id_at(position).into()).collect();
    for batch in deliveries.chunks(500) {
        let mut tx = store.begin().await?;
        let _ = large.inboxes[0].try_claim_batch(&mut tx, batch).await?;
        store.commit(tx).await?;
    }
    finish(large, LARGE_END - 1..LARGE_END, "")
        .await
        .delete_records(even)
        .await;

    let sharded = finish(Group::new("sharded", shards, Some(0)), 0..END, "").await;
    for inbox in &sharded.inboxes {
        inbox.forget(id_at(FORGOTTEN)).await?;
    }
    finish(Group::new("unversioned", shards, None), 0..END, "").await;
    finish(Group::new("resharded", &shards[..1], Some(0)), 0..END / 2, "").await;
    finish(Group::new("resharded", shards, Some(1)), END / 2..END, "").await;
    Ok(())
}

/// Consumes these positions, and stops cleanly.
async fn finish<S: Transactions + Upkeep + Clone>(
    group: Group<S>,
    positions: Range<u64>,
    filter: &'static str,
) -> Group<S> {
    let client = Client::new(positions.clone(), filter);
    let caught_up = group.caught_up(&client, positions.end - 1);
    group.consume(client, caught_up).await;
    group
}

/// Consumes all messages, and leaves the checkpoint open.
async fn crash<S: Transactions + Upkeep + Clone>(group: Group<S>) -> Group<S> {
    let client = Client::new(0..END, "");
    tokio::select! {
        () = group.caught_up(&client, END - 1) => {}
        _ = group.consume(client.clone(), std::future::pending()) => unreachable!("nothing stops it"),
    }
    group
}
