//! Which transactions the server may end when their client is silent, and after how long.

use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Route, Routes};
use inbox_core::{BoxError, Inbox, InboxStore, Message, Outcome, Transactions};

use super::{id, process};
use crate::database::sqlx::{self, Row, raw_sql};
use crate::database::{Database, IDLE_SECONDS, Store, set_idle_seconds};

type Tx = <Store as InboxStore>::Tx;

async fn idle_seconds(tx: &mut Tx) -> sqlx::Result<i64> {
    raw_sql(IDLE_SECONDS).fetch_one(&mut **tx).await?.try_get_unchecked(0)
}

async fn idle_seconds_in_handler(inbox: &Inbox<Store>, name: &str) -> i64 {
    match inbox
        .process(id(name), async |tx| idle_seconds(tx).await)
        .await
        .unwrap()
    {
        Outcome::Processed(seconds) => seconds,
        outcome => panic!("{outcome:?}"),
    }
}

#[tokio::test]
async fn server_ends_a_silent_transaction() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    let (mut silent, _) = inbox.store().begin_limited(Duration::from_secs(3), None).await.unwrap();
    assert!(inbox.try_claim(&mut silent, id("a")).await.unwrap().is_new());
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
    let error = inbox.store().commit(silent).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
    assert_eq!(database.counts().await, (1, 1));
}

#[tokio::test]
async fn limit_follows_the_time_limit_and_spares_the_applications_transactions() {
    let database = Database::new(1).await;
    let of_server = database.number(IDLE_SECONDS).await;
    let inbox = database.inbox().await;
    assert!((61..=70).contains(&idle_seconds_in_handler(&inbox, "a").await));
    assert_eq!(database.number(IDLE_SECONDS).await, of_server);

    let mut tx = inbox.store().begin().await.unwrap();
    assert_eq!(idle_seconds(&mut tx).await.unwrap(), of_server);
    inbox.store().rollback(tx).await.unwrap();

    let endless = inbox.with_time_limit(Duration::MAX);
    assert_eq!(idle_seconds_in_handler(&endless, "b").await, of_server);
}

#[tokio::test]
async fn only_a_stricter_setting_of_the_server_stays() {
    for (of_server, expected) in [(30, 30..=30), (60, 60..=60), (120, 61..=70), (3_600, 61..=70)] {
        let database = Database::new(1).await;
        database.inbox().await;
        database.run(&set_idle_seconds(of_server)).await;
        let inbox = Inbox::new(Store::new(database.pool.clone()), "billing").unwrap();
        for name in ["first", "second"] {
            let seconds = idle_seconds_in_handler(&inbox, name).await;
            assert!(expected.contains(&seconds), "{of_server} became {seconds}");
        }
        assert_eq!(database.number(IDLE_SECONDS).await, of_server);
    }
}

/// With a backlog, transactions on PostgreSQL begin before their route is known.
#[tokio::test]
async fn each_route_has_room_for_its_own_time_limit() {
    async fn require_room(tx: &mut Tx, message: Message) -> Result<(), BoxError> {
        let least = if message.subject == "video" { 610 } else { 70 };
        assert!((least..=610).contains(&idle_seconds(tx).await?));
        Ok(())
    }
    let inbox = Database::new(4).await.inbox().await;
    let broker = MemoryBroker::new();
    for number in 0..40 {
        broker.publish(["mail", "video"][number % 2], &number.to_string(), "");
    }
    let video = Route::subject("video").handler_timeout(Duration::from_mins(10));
    let routes = Routes::new(()).on("mail", require_room).on(video, require_room);
    let consumer = Consumer::new(broker.clone(), inbox).until(async move { broker.drained().await });
    let counts = consumer.routes(routes).run().await.unwrap();
    assert_eq!((counts.processed, counts.failed), (40, 0));
}
