//! Follows the guide's recipe for immediate erasure, and then searches the store's raw contents.

mod raw;
mod recipe;
mod shop;

use std::time::Duration;

use inbox::mongodb::MongoInbox;
use inbox::mysql::{MySqlInbox, sqlx::MySqlPool};
use inbox::postgres::{PostgresInbox, sqlx::PgPool};
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox::{Inbox, Pending, Timer, Transactions, Upkeep};
use inbox_test_servers::MongoDb;
use inbox_test_support::Wait;

use self::shop::{PLACES, Shop, opaque_id};
use crate::store::Store;

const ERASED: &str = "ann@example.com";
const KEPT: &str = "bob@example.com";

/// `cli` and `store` are the same database. `dump` returns all of its rows or keys.
async fn check(cli: &Store, store: impl Transactions + Upkeep + Pending, dump: impl AsyncFn() -> Vec<u8>) {
    let places_of = async |person: &str| -> Vec<&str> {
        let dump = dump().await;
        let is_stored = |place: &&str| raw::contains(&dump, &format!("{person}/{place}/"));
        PLACES.into_iter().filter(is_stored).collect()
    };
    let shop = Shop::start(store).await;
    for (person, route) in [(ERASED, "print"), (KEPT, "mail")] {
        shop.plant(cli, person, route).await;
        assert_eq!(places_of(person).await, PLACES);
    }
    let kept = recipe::search(cli, KEPT);

    let handled = opaque_id(ERASED, "handled").to_string();
    recipe::erase_now(cli, ERASED, ["POST", "/orders", "key-1", ERASED], &handled);
    let wait = Wait::seconds(60).every_millis(200);
    wait.until("the search finds nothing", || recipe::search(cli, ERASED).is_empty())
        .await;

    assert_eq!(places_of(ERASED).await, [""; 0]);
    assert!(!raw::contains(&dump().await, ERASED));
    assert_eq!(places_of(KEPT).await, PLACES);
    assert_eq!(recipe::search(cli, KEPT), kept);
    assert!(shop.order(KEPT).contains("idempotent-replayed: true"));
    for person in [ERASED, KEPT] {
        assert!(shop.has_processed(person).await, "{person}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn on_sqlite() {
    let cli = Store::sqlite();
    let path = cli.path("inbox.db");
    let store = SqliteInbox::builder().table(&cli.table).open(&path).await.unwrap();
    check(&cli, store, async || raw::sqlite(&path)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn escaped_form_finds_json_escaped_text() {
    let cli = Store::sqlite();
    let store = SqliteInbox::builder().table(&cli.table).open(cli.path("inbox.db"));
    let inbox = Inbox::new(store.await.unwrap(), "billing").unwrap();
    let timer = Timer::new("reminder", r#"{"name": "M\u00fcller"}"#).unwrap();
    let timer = timer.id("reminder-1").after(Duration::from_hours(24));
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.set_timer(&mut tx, timer).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    assert_eq!(recipe::search(&cli, r"M\\u00fcller").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn on_postgres() {
    let cli = Store::postgres();
    let pool = PgPool::connect(&cli.url).await.unwrap();
    let store = PostgresInbox::builder(pool.clone()).table(&cli.table).build().unwrap();
    check(&cli, store, async || raw::postgres(&pool, &cli.table).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_mysql() {
    let cli = Store::mysql();
    let pool = MySqlPool::connect(&cli.url).await.unwrap();
    let store = MySqlInbox::builder(pool.clone()).table(&cli.table).build().unwrap();
    check(&cli, store, async || raw::mysql(&pool, &cli.table).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_redis() {
    let cli = Store::redis();
    let store = RedisInbox::builder().prefix(&cli.table).connect(cli.url.as_str());
    check(&cli, store.await.unwrap(), async || raw::redis(&cli.url, &cli.table)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_mongodb() {
    let server = MongoDb::start();
    let cli = Store::new(server.url("shop"));
    cli.run(["setup"]).success();
    let database = MongoInbox::connect(&cli.url).await.unwrap().database().clone();
    let store = MongoInbox::builder(database.clone()).collection(&cli.table);
    check(&cli, store.build().unwrap(), async || raw::mongodb(&database).await).await;
}
