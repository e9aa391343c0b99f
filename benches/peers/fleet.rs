//! The processes of a fleet. Each runs until it is killed.

use std::future::pending;
use std::io::stdin;
use std::ops::Range;
use std::time::Duration;

use inbox::postgres::PostgresInbox;
use inbox::postgres::sqlx::{PgPool, PgTransaction};
use inbox::{Consumer, Inbox, Message, Outbox, Publisher, async_trait};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::consume::{ONE, from_json};
use crate::driver::{Driver, event, order};
use crate::enqueue::pause_before;
use crate::measure::now;
use crate::{Billing, Result, WORKERS, mixed};

const KEYS: u32 = 1_000;

/// The `variant` is `default`, `keys` or `unprepared`.
pub(crate) async fn run(variant: &str, command: &[&str]) -> Result {
    let pool = PgPool::open(&std::env::var("DATABASE_URL")?).await?;
    let store = PostgresInbox::builder(pool.clone()).prepared_statements(variant != "unprepared");
    let inbox = Inbox::new(store.build()?, "billing")?;
    inbox.setup().await?;
    println!("ready");
    let enqueue = async |tx: &mut PgTransaction<'static>, n| {
        let mut message = order(n);
        message.ordering_key = (variant == "keys").then(|| format!("customer-{}", n % KEYS));
        inbox.enqueue(tx, message).await.map(drop)
    };
    match *command {
        ["work", _] => work(inbox).await,
        ["produce", end, first] => produce(&pool, first.parse()?..end.parse()?, None, enqueue).await,
        ["produce-and-work", end, first] => {
            let consumer = work(inbox.clone());
            tokio::spawn(async { consumer.await.unwrap() });
            produce(&pool, first.parse()?..end.parse()?, None, enqueue).await
        }
        ["produce-and-relay", end, first] => {
            let outbox = Outbox::new(&inbox)?;
            let relay = outbox.relay(Printing).run();
            tokio::spawn(async { relay.await.unwrap() });
            let send = async |tx: &mut PgTransaction<'static>, n| outbox.send(tx, event(n)).await.map(drop);
            produce(&pool, first.parse()?..end.parse()?, None, send).await
        }
        ["mixed", ref background @ .., end, first] => {
            mixed::run(&pool, &inbox, first.parse()?..end.parse()?, background).await
        }
        _ => Err(format!("unknown command {command:?}; see benches/peers/run").into()),
    }
}

async fn work(inbox: Billing<PgPool>) -> Result {
    let consumer = Consumer::from_store(inbox).concurrency(WORKERS);
    let run = consumer.run(async |tx, message| {
        println!("started {} {}", from_json(message), now());
        PgPool::one(tx, ONE, from_json(message)).await
    });
    run.await?;
    Ok(())
}

/// Begins at the end of its input, and commits each message with the driver.
///
/// Each transaction stays open for `commit_delay` after its write. This does not change the interval between messages.
pub(crate) async fn produce(
    pool: &PgPool,
    numbers: Range<u32>,
    commit_delay: Option<Duration>,
    write: impl AsyncFn(&mut PgTransaction<'static>, u32) -> inbox::Result<()>,
) -> Result {
    spawn_blocking(|| stdin().lines().count()).await?;
    for n in numbers {
        sleep(pause_before(n).saturating_sub(commit_delay.unwrap_or_default())).await;
        let mut tx = pool.begin().await?;
        write(&mut tx, n).await?;
        if let Some(delay) = commit_delay {
            sleep(delay).await;
        }
        let time = now();
        tx.commit().await?;
        println!("sent {n} {time}");
    }
    pending().await
}

/// A broker that prints and confirms each message at once.
struct Printing;

#[async_trait]
impl Publisher for Printing {
    async fn publish(&self, messages: &[&Message]) -> Vec<inbox::Result<()>> {
        for message in messages {
            println!("started {} {}", from_json(message), now());
        }
        vec![Ok(()); messages.len()]
    }
}
