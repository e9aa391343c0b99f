//! Adds ordered ids, requests, paused timers, holds, limits and caps to the fixtures from 83baed9 on. It compiles as an
//! example of these commits: see README.md.

mod states;

use inbox::mongodb::MongoInbox;
use inbox::mysql::{MySqlInbox, sqlx};
use inbox::postgres::PostgresInbox;
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox::{BoxError, Inbox, Pending, Transactions, Upkeep};

use states::{
    CAPS, HOLDS, HOUR, LIMITS, ORDERED, ORDERS, PAUSED_TIMERS, REQUESTS, ROUTES, Restriction, Run, SWITCHED, SWITCHING,
    Step, deliver, ids_of, reasons, timer,
};

const SECOND: std::time::Duration = std::time::Duration::from_secs(1);

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let url = std::env::args().nth(1).ok_or("pass the store's URL")?;
    match url.split_once(':').ok_or("the URL has no scheme")? {
        ("postgres", _) => write(PostgresInbox::new(sqlx::PgPool::connect(&url).await?)).await,
        ("mysql", _) => write(MySqlInbox::new(sqlx::MySqlPool::connect(&url).await?)).await,
        ("mongodb", _) => write(MongoInbox::connect(&url).await?).await,
        ("redis", _) => {
            // A switch must last for the store's retention.
            switch(RedisInbox::builder().retention(SECOND).connect(&*url).await?).await?;
            write(RedisInbox::connect(&*url).await?).await
        }
        ("sqlite", path) => write(SqliteInbox::open(path).await?).await,
        ("redb", path) => write(inbox_key_value::KeyValueInbox::new(custom_store::Redb::open(path)?)).await,
        _ => Err("unknown scheme".into()),
    }
}

async fn switch<S: Transactions>(store: S) -> Result<(), BoxError> {
    let inbox = Inbox::new(store, SWITCHED)?;
    deliver(&inbox, ids_of(SWITCHING).into(), &["order-1"]).await?;
    tokio::time::sleep(2 * SECOND).await;
    deliver(&inbox, ids_of(SWITCHED).into(), &["order-2"]).await?;
    Ok(())
}

async fn write<S: Transactions + Pending + Upkeep + Clone>(store: S) -> Result<(), BoxError> {
    store.setup().await?;
    let inbox = |group| Inbox::new(store.clone(), group).unwrap();

    for (group, restriction) in [(LIMITS, Restriction::OncePer(HOUR)), (CAPS, Restriction::OneAtATime)] {
        let before_the_stop = states::leave_backlogs(&inbox(group), restriction).await;
        assert_eq!(reasons(&inbox(group)).await, before_the_stop);
    }

    let held = inbox(HOLDS);
    states::enqueue_for_each_route(&held, "first").await;
    let run = Run::new(Restriction::OncePer(HOUR), Step::HoldsBack);
    run.until(&held, async || reasons(&held).await.len() == ROUTES).await;

    for name in ["product-17", "product-17", "product-18"] {
        let mut tx = store.begin().await?;
        inbox(REQUESTS).request_run(&mut tx, timer(name)).await?;
        store.commit(tx).await?;
    }

    let mut tx = store.begin().await?;
    let reminder = timer("remind").id("remind-17").at(std::time::UNIX_EPOCH + HOUR);
    inbox(PAUSED_TIMERS).set_timer(&mut tx, reminder).await?;
    store.commit(tx).await?;
    inbox(PAUSED_TIMERS).pause_timers().await?;

    switch(store.clone()).await?;
    for group in [ORDERED, SWITCHING, SWITCHED] {
        deliver(&inbox(group), ids_of(group).into(), &ORDERS).await?;
    }
    assert_eq!(states::send_follow_up(&inbox(ORDERED)).await, 1);
    Ok(())
}
