//! A recipe for a queue that is the target of a rule in `EventBridge`. The test `aws_recipes` runs it.

use inbox::postgres::{PostgresTx, sqlx};
use inbox::{BoxError, IdSource, Json, Route, Routes};
use serde::Deserialize;
use serde::de::IgnoredAny;

#[derive(Deserialize)]
struct Event<Detail> {
    id: String,
    detail: Detail,
}

pub(crate) fn ids() -> IdSource {
    IdSource::from_text_fn(|message| serde_json::from_slice(&message.payload).map(|event: Event<IgnoredAny>| event.id))
}

pub(crate) fn routes() -> Routes<PostgresTx> {
    Routes::new(())
        .on(Route::json_field("detail-type", "Order Placed"), placed)
        .ignore(Route::json_field("detail-type", "Order Viewed"))
}

#[derive(Deserialize)]
struct Order {
    number: String,
}

async fn placed(tx: &mut PostgresTx, Json(event): Json<Event<Order>>) -> Result<(), BoxError> {
    let insert = sqlx::query("INSERT INTO orders (number) VALUES ($1)");
    insert.bind(event.detail.number).execute(&mut **tx).await?;
    Ok(())
}
