//! Tests the layer that makes HTTP requests idempotent.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use axum::routing::post;
use inbox::Inbox;
use inbox::http::{Failure, IdempotencyLayer, Tx};
use inbox::mongodb::MongoInbox;
use inbox::mongodb::mongodb::bson::{Document, doc};
use tower_service::Service;

use crate::new_database;

async fn create_order(mut tx: Tx<MongoInbox>, item: String) -> Result<(StatusCode, String), Failure> {
    let order = doc! { "item": &item };
    let id = tx
        .collection::<Document>("orders")
        .insert_one(&order)
        .await?
        .inserted_id;
    let status = match item.as_str() {
        "sold out" => StatusCode::GONE,
        _ => StatusCode::CREATED,
    };
    Ok((status, id.to_string()))
}

/// Sends a request to a new layer, which knows only what is in the store. Returns the status, whether the response is a
/// stored one, and the body.
async fn send(inbox: &Inbox<MongoInbox>, key: &str, item: &'static str) -> (u16, bool, Vec<u8>) {
    let layer = IdempotencyLayer::single_caller(inbox.clone());
    let mut app: Router = Router::new().route("/orders", post(create_order)).route_layer(layer);
    let request = Request::post("/orders").header("idempotency-key", key);
    let (head, body) = app
        .call(request.body(Body::from(item)).unwrap())
        .await
        .unwrap()
        .into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap();
    let is_replayed = head.headers.contains_key("idempotent-replayed");
    (head.status.as_u16(), is_replayed, body.into())
}

#[tokio::test]
async fn repeated_request_gets_the_stored_answer() {
    let inbox = Inbox::new(MongoInbox::connect(&new_database()).await.unwrap(), "api").unwrap();
    inbox.setup().await.unwrap();
    let database = inbox.store().database();
    database.create_collection("orders").await.unwrap();

    for (key, item, expected) in [("a", "lamp", 201), ("b", "sold out", 410)] {
        let (status, is_replayed, body) = send(&inbox, key, item).await;
        assert_eq!((status, is_replayed), (expected, false));
        assert_eq!(send(&inbox, key, item).await, (expected, true, body));
        assert_eq!(send(&inbox, key, "another item").await.0, 422);
    }
    // The refused order was rolled back.
    let orders = database.collection::<Document>("orders");
    assert_eq!(orders.count_documents(doc! {}).await.unwrap(), 1);
}
