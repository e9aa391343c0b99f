//! A webhook that answers at once, and leaves the work to a consumer.

use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use inbox_consumer::{Consumer, Outbox};
use inbox_core::{BoxError, Inbox, MemoryInbox, NewMessage, Transactions};
use inbox_http::{Failure, IdempotencyLayer, Tx};
use inbox_sqlite::SqliteInbox;

use crate::{request, send};

async fn receive(
    State(events): State<Inbox<SqliteInbox>>,
    mut tx: Tx<SqliteInbox>,
    event: String,
) -> Result<StatusCode, Failure> {
    events
        .enqueue(&mut tx, NewMessage::new(&event, event.as_bytes())?)
        .await?;
    Ok(if event == "refused" {
        StatusCode::BAD_REQUEST
    } else {
        StatusCode::ACCEPTED
    })
}

/// Processes all events. The first attempt of each fails after it has written.
async fn work(events: &Inbox<SqliteInbox>) {
    let watched = events.clone();
    let drained = async move {
        while watched
            .count_pending()
            .await
            .map_or(true, |left| left.waiting + left.running > 0)
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let consumer = Consumer::from_store(events.clone())
        .backoff(Duration::ZERO, Duration::ZERO)
        .until(drained);
    let run = consumer.run(async |tx, event| {
        tx.execute("INSERT INTO done VALUES (?1)", [&event.payload])?;
        if event.attempt == 1 {
            Err(BoxError::from("not yet"))
        } else {
            Ok(())
        }
    });
    tokio::time::timeout(Duration::from_secs(120), run)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn webhook_answers_before_the_work_and_the_work_is_done_once() {
    let store = SqliteInbox::builder().on_connect(|connection| connection.execute_batch("CREATE TABLE done (event)"));
    let inbox = Inbox::new(store.open(":memory:").await.unwrap(), "api").unwrap();
    inbox.setup().await.unwrap();
    let events = inbox.for_group("events").unwrap();
    let app = Router::new()
        .route("/orders", post(receive))
        .layer(IdempotencyLayer::single_caller(inbox))
        .with_state(events.clone());
    for (new_key, waiting) in [("before the work", 1), ("after the work", 0)] {
        for (key, event, status) in [
            ("a", "paid", 202),
            ("a", "paid", 202),
            (new_key, "paid", 202),
            ("b", "refused", 400),
        ] {
            assert_eq!(send(&app, request(key, event)).await.status, status);
        }
        assert_eq!(events.count_pending().await.unwrap().waiting, waiting);
        work(&events).await;
    }
    let tx = events.store().begin().await.unwrap();
    let done = tx.query_row("SELECT group_concat(event) FROM done", [], |row| {
        row.get::<_, String>(0)
    });
    assert_eq!(done.unwrap(), "paid");
}

#[tokio::test]
async fn messages_are_sent_and_enqueued_with_the_extractor_itself() {
    let inbox = Inbox::new(MemoryInbox::new(), "api").unwrap();
    let (outbox, jobs) = (Outbox::new(&inbox).unwrap(), inbox.for_group("jobs").unwrap());
    let groups = [inbox.for_group("api-outbox").unwrap(), jobs.clone()];
    let handler = async move |mut tx: Tx<MemoryInbox>, order: String| {
        let message = |part: u8| {
            NewMessage::new(format!("{order}-{part}"), "")
                .unwrap()
                .subject("orders")
        };
        outbox.send(&mut tx, message(1)).await?;
        jobs.enqueue(&mut tx, message(1)).await?;
        jobs.enqueue_batch(&mut tx, [message(2), message(3)]).await?;
        Ok::<_, Failure>(if order == "refused" {
            StatusCode::BAD_REQUEST
        } else {
            StatusCode::CREATED
        })
    };
    let app = Router::new()
        .route("/orders", post(handler))
        .layer(IdempotencyLayer::single_caller(inbox));
    for (order, status) in [("paid", 201), ("refused", 400)] {
        assert_eq!(send(&app, request(order, order)).await.status, status);
    }
    for (group, waiting) in groups.iter().zip([1, 3]) {
        assert_eq!(group.count_pending().await.unwrap().waiting, waiting);
    }
}

// Rust does not dereference the extractor for these stores, because they also enqueue in their drivers' transactions.
const _: () = {
    const fn takes_the_extractor<S: inbox_core::EnqueueIn<Tx<S>>>() {}
    takes_the_extractor::<inbox_mysql::MySqlInbox>();
    takes_the_extractor::<inbox_postgres::PostgresInbox>();
};
