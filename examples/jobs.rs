//! A shop with a slow route beside a fast one, a failure handler, a job that runs once more, and two tenants. It needs
//! no server, and ends after about two seconds.
//!
//! ```text
//! cargo run --example jobs
//! ```

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use inbox::sqlite::{SqliteInbox, SqliteTx};
use inbox::{BoxError, Consumer, Error, Failed, Inbox, NewMessage, Route, Routes, Timer, Transactions};
use tokio::time::sleep;

const VIDEOS: u32 = 6;
const CHANGES: u32 = 20;
const ORDERS: u32 = 300;

struct Shop {
    inbox: Inbox<SqliteInbox>,
    videos: AtomicU32,
    orders: AtomicU32,
    /// The version of the product that the search index has.
    indexed: AtomicU32,
}

/// Only a step, because it writes nothing to the database. It runs at least once.
async fn convert(video: String, shop: &Arc<Shop>) -> Result<(), BoxError> {
    sleep(Duration::from_millis(500)).await;
    if video == "video-3" {
        return Err(Error::poison(io::Error::new(io::ErrorKind::InvalidData, "the file is corrupt")).into());
    }
    shop.videos.fetch_add(1, Relaxed);
    println!("{video} is converted");
    Ok(())
}

/// Runs after `convert` has failed for good. Any error other than a corrupt file stays a dead letter for an operator.
async fn reject(tx: &mut SqliteTx, failed: Failed<String>, shop: &Arc<Shop>) -> Result<(), BoxError> {
    let cause = failed.error.downcast_ref::<io::Error>();
    if cause.is_none_or(|cause| cause.kind() != io::ErrorKind::InvalidData) {
        return Err(failed.error.into());
    }
    tx.execute("INSERT INTO rejected_videos VALUES (?1)", [&failed.payload])?;
    shop.videos.fetch_add(1, Relaxed);
    println!("{} is rejected", failed.payload);
    Ok(())
}

async fn bill(tx: &mut SqliteTx, tenant: String, shop: &Arc<Shop>) -> Result<(), BoxError> {
    tx.execute("INSERT INTO invoices VALUES (?1)", [&tenant])?;
    let earlier = shop.orders.fetch_add(1, Relaxed);
    if tenant == "small" {
        println!("the small tenant's order has waited for {earlier} of the large one's {ORDERS}");
    }
    Ok(())
}

/// One run serves all requests that came before it, so it reads the latest state.
async fn reindex(product: String, shop: &Arc<Shop>) -> Result<(), BoxError> {
    let tx = shop.inbox.store().begin().await?;
    let version = tx.query_row("SELECT version FROM products WHERE id = ?1", [&product], |row| {
        row.get(0)
    })?;
    shop.inbox.store().rollback(tx).await?;
    sleep(Duration::from_millis(300)).await;
    shop.indexed.store(version, Relaxed);
    println!("the search index has version {version} of product {product}");
    Ok(())
}

async fn change_product(inbox: &Inbox<SqliteInbox>, product: &str) -> Result<(), BoxError> {
    let mut tx = inbox.store().begin().await?;
    tx.execute("UPDATE products SET version = version + 1 WHERE id = ?1", [product])?;
    let job = Timer::new(format!("reindex-{product}"), product)?.subject("products.reindex");
    inbox.request_run(&mut tx, job).await?;
    Ok(inbox.store().commit(tx).await?)
}

async fn enqueue_work(inbox: &Inbox<SqliteInbox>) -> Result<(), BoxError> {
    let mut tx = inbox.store().begin().await?;
    for video in (1..=VIDEOS).map(|number| format!("video-{number}")) {
        let message = NewMessage::new(&video, video.as_str())?.subject("videos.convert");
        inbox.enqueue(&mut tx, message).await?;
    }
    for (tenant, number) in (0..ORDERS).map(|number| ("large", number)).chain([("small", ORDERS)]) {
        let order = NewMessage::new(format!("order-{number}"), tenant)?.subject("orders.placed");
        inbox.enqueue(&mut tx, order.fairness_key(tenant)).await?;
    }
    Ok(inbox.store().commit(tx).await?)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let folder = tempfile::tempdir()?;
    let path = folder.path().join("shop.db");
    inbox::sqlite::rusqlite::Connection::open(&path)?.execute_batch(
        "CREATE TABLE invoices (tenant TEXT);
         CREATE TABLE rejected_videos (id TEXT);
         CREATE TABLE products (id TEXT, version INTEGER);
         INSERT INTO products VALUES ('17', 0)",
    )?;
    let inbox = Inbox::new(SqliteInbox::open(path).await?, "shop")?;
    inbox.setup().await?;
    enqueue_work(&inbox).await?;

    let shop = Arc::new(Shop {
        inbox: inbox.clone(),
        videos: AtomicU32::new(0),
        orders: AtomicU32::new(0),
        indexed: AtomicU32::new(0),
    });
    let videos = Route::subject("videos.convert").concurrency(2).attempts(3);
    let routes = Routes::new(Arc::clone(&shop))
        .on_step(videos.handler_timeout(Duration::from_secs(600)), convert)
        .or_else(reject)
        .on_step("products.reindex", reindex)
        .on("orders.placed", bill);

    let all_is_done = async move {
        let progress = || [&shop.videos, &shop.orders, &shop.indexed].map(|count| count.load(Relaxed));
        while progress() != [VIDEOS, ORDERS + 1, CHANGES] {
            sleep(Duration::from_millis(10)).await;
        }
    };
    let consumer = Consumer::from_store(inbox.clone()).concurrency(6);
    let consumer = consumer.poll_interval(Duration::from_millis(100)).until(all_is_done);
    let editor = async {
        for _ in 0..CHANGES {
            change_product(&inbox, "17").await?;
            sleep(Duration::from_millis(50)).await;
        }
        Ok::<_, BoxError>(())
    };
    let (counts, ()) = tokio::try_join!(async { Ok(consumer.run_parallel(routes).await?) }, editor)?;
    println!("{} messages are processed", counts.processed);
    Ok(())
}
