//! A shop with a timeout that each event moves, a recurring job, and a call with a rate limit. It needs no server, and ends
//! after about three seconds.
//!
//! ```text
//! cargo run --example timers
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use inbox::sqlite::{SqliteInbox, SqliteTx};
use inbox::{BoxError, Consumer, Inbox, MemoryBroker, Missed, NewMessage, Route, Routes, Schedule, Timer};
use tokio::sync::Notify;

const SECOND: Duration = Duration::from_secs(1);

struct Shop {
    inbox: Inbox<SqliteInbox>,
    started: Instant,
    done: Arc<Notify>,
}

impl Shop {
    fn say(&self, text: &str) {
        println!("{:.1} s: {text}", self.started.elapsed().as_secs_f32());
    }
}

/// Each change of a cart sets the same name again, which moves its timeout.
async fn changed(tx: &mut SqliteTx, cart: String, shop: &Shop) -> Result<(), BoxError> {
    let timeout = Timer::new(format!("idle-{cart}"), cart.as_str())?.subject("carts.idle");
    shop.inbox.set_timer(tx, timeout.after(2 * SECOND)).await?;
    shop.say(&format!("{cart} has changed"));
    Ok(())
}

async fn ordered(tx: &mut SqliteTx, cart: String, shop: &Shop) -> Result<(), BoxError> {
    let answer = shop.inbox.cancel_timer(tx, &format!("idle-{cart}")).await?;
    shop.say(&format!("{cart} is ordered, and its timeout is {answer:?}"));
    for parcel in 1..=3 {
        let label = NewMessage::new(format!("label-{cart}-{parcel}"), format!("parcel {parcel} of {cart}"))?;
        shop.inbox.enqueue(tx, label.subject("labels.print")).await?;
    }
    Ok(())
}

async fn idle(tx: &mut SqliteTx, cart: String, shop: &Shop) -> Result<(), BoxError> {
    tx.execute("INSERT INTO abandoned VALUES (?1)", [&cart])?;
    shop.say(&format!("{cart} is abandoned"));
    shop.done.notify_one();
    Ok(())
}

/// The carrier allows two calls per second, however many processes the shop has.
async fn print_label(_: &mut SqliteTx, parcel: String, shop: &Shop) -> Result<(), BoxError> {
    shop.say(&format!("asking the carrier for the label of {parcel}"));
    Ok(())
}

/// `_until` is the time that this run stands for, even if it is late.
async fn report(tx: &mut SqliteTx, _until: SystemTime, shop: &Shop) -> Result<(), BoxError> {
    let carts: i64 = tx.query_row("SELECT count(*) FROM abandoned", [], |row| row.get(0))?;
    shop.say(&format!("report: {carts} abandoned so far"));
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let folder = tempfile::tempdir()?;
    let path = folder.path().join("shop.db");
    inbox::sqlite::rusqlite::Connection::open(&path)?.execute("CREATE TABLE abandoned (cart TEXT)", [])?;
    let inbox = Inbox::new(SqliteInbox::open(path).await?, "shop")?;
    inbox.setup().await?;

    let done = Arc::new(Notify::new());
    let shop = Shop {
        inbox: inbox.clone(),
        started: Instant::now(),
        done: Arc::clone(&done),
    };
    let routes = Routes::new(shop)
        .on("carts.changed", changed)
        .on("carts.ordered", ordered)
        .on("carts.idle", idle)
        .on(Route::subject("labels.print").rate_limit(2, SECOND), print_label)
        .schedule(Schedule::every("report", SECOND)?.missed(Missed::RunLast), report);

    let broker = MemoryBroker::new();
    let customers = async {
        broker.publish("carts.changed", "event-1", "cart-1");
        broker.publish("carts.changed", "event-2", "cart-2");
        tokio::time::sleep(SECOND).await;
        broker.publish("carts.changed", "event-3", "cart-1");
        broker.publish("carts.ordered", "event-4", "cart-2");
    };
    let consumer = Consumer::new(broker.clone(), inbox).poll_interval(SECOND / 10);
    let consumer = consumer.until(async move { done.notified().await });
    let ((), counts) = tokio::join!(customers, consumer.run_parallel(routes));
    println!("{} messages are processed", counts?.processed);
    Ok(())
}
