//! One instance with overlapping slow transactions, optionally alongside messages that it cannot run.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::try_join_all;
use inbox::postgres::PostgresTx;
use inbox::postgres::sqlx::{PgPool, PgTransaction};
use inbox::{Consumer, NewMessage, Route, Routes};
use tokio::time::sleep;

use crate::consume::ONE;
use crate::driver::{Driver, event};
use crate::fleet::produce;
use crate::measure::now;
use crate::{Billing, Order, Result, WORKERS};

/// One per producer. The last two digits of a message number determine the delay before it, so they must differ.
const NUMBER_OFFSETS: [u32; 3] = [0, 100_013, 200_026];

const TRANSACTION_TIME: Duration = Duration::from_millis(60);
const BACKGROUND_INTERVAL: Duration = Duration::from_secs(1);

/// `background` lists the subjects of additional, unmeasured messages: `saturated`, or any subject without a route.
pub(crate) async fn run(pool: &PgPool, inbox: &Billing<PgPool>, numbers: Range<u32>, background: &[&str]) -> Result {
    let routes = Routes::new(())
        .on("orders", measured)
        .on(Route::subject("saturated").concurrency(1), slow);
    let consumer = Consumer::from_store(inbox.clone()).concurrency(WORKERS);
    tokio::spawn(async { consumer.run_parallel(routes).await.unwrap() });

    let enqueue = async |tx: &mut PgTransaction<'static>, n| inbox.enqueue(tx, event(n)).await.map(drop);
    let producers = NUMBER_OFFSETS.map(|offset| {
        let numbers = numbers.start + offset..numbers.end + offset;
        produce(pool, numbers, Some(TRANSACTION_TIME), &enqueue)
    });
    tokio::try_join!(try_join_all(producers), enqueue_background(pool, inbox, background))?;
    Ok(())
}

async fn enqueue_background(pool: &PgPool, inbox: &Billing<PgPool>, subjects: &[&str]) -> Result {
    for (n, subject) in subjects.iter().cycle().enumerate() {
        let message = NewMessage::new(format!("background-{n}"), "")?.subject(*subject);
        let mut tx = pool.begin().await?;
        inbox.enqueue(&mut tx, message).await?;
        tx.commit().await?;
        sleep(BACKGROUND_INTERVAL).await;
    }
    Ok(())
}

async fn measured(tx: &mut PostgresTx<PgPool>, payload: String) -> Result {
    let Order { n } = serde_json::from_str(&payload)?;
    println!("started {n} {}", now());
    PgPool::one(tx, ONE, n.into()).await
}

/// Runs for longer than the interval between its messages, so the route stays at its concurrency limit.
async fn slow(_: &mut PostgresTx<PgPool>, _: String) -> Result {
    sleep(3 * BACKGROUND_INTERVAL).await;
    Ok(())
}
