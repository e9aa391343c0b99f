//! An HTTP API for orders, in which every request can be repeated.
//!
//! ```text
//! cargo run --example orders_api --features http -- --store sqlite:orders.db
//! ```
//!
//! A new order gets a number. If you repeat the request, you get the same response, and there is still only one order.
//! The server refuses a different order with the same key, and an order without a key. The payment provider's event
//! needs no key, because it has its own id.
//!
//! ```text
//! curl -i localhost:8080/orders -H 'Idempotency-Key: "a"' --json '{"order_id":"o-1","amount_cents":250,"currency":"EUR"}'
//! curl -i localhost:8080/orders -H 'Idempotency-Key: "a"' --json '{"order_id":"o-1","amount_cents":250,"currency":"EUR"}'
//! curl -i localhost:8080/orders -H 'Idempotency-Key: "a"' --json '{"order_id":"o-2","amount_cents":900,"currency":"EUR"}'
//! curl -i localhost:8080/orders --json '{"order_id":"o-3","amount_cents":100,"currency":"EUR"}'
//! curl -i localhost:8080/webhooks/payments --json '{"id":"event-1","order_id":"o-1","amount_cents":250}'
//! ```

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{Request, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use clap::Parser;
use inbox::http::{Failure, IdempotencyLayer, Tx};
use inbox::sqlite::SqliteInbox;
use inbox::{BoxError, Inbox, Purge, Transactions, Upkeep, async_trait};
use serde::{Deserialize, Serialize};

#[cfg(feature = "postgres")]
mod postgres;
mod sqlite;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Serves an HTTP API for orders, in which every request can be repeated.
#[derive(Parser)]
struct Args {
    /// The address to listen on. With port 0, the system chooses a port
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8080")]
    listen: SocketAddr,

    /// The database: `sqlite:PATH`, or `postgres://USER@HOST/DATABASE` if built with `--features http,postgres`
    #[arg(long, value_name = "STORE", default_value = "sqlite:orders.db")]
    store: String,
}

#[derive(Serialize, Deserialize)]
struct NewOrder {
    order_id: String,
    amount_cents: i64,
    currency: String,
}

#[derive(Serialize)]
struct Order {
    number: i64,
    #[serde(flatten)]
    details: NewOrder,
    paid_cents: i64,
}

/// An event of the payment provider.
#[derive(Deserialize)]
struct Payment {
    id: String,
    order_id: String,
    amount_cents: i64,
}

/// The orders, in the same database as the inbox.
#[async_trait]
trait Orders: Transactions + Upkeep + Clone {
    async fn create_table(&self) -> Result<(), BoxError>;

    /// Stores a new order and returns its number.
    async fn insert(tx: &mut Self::Tx, order: &NewOrder) -> Result<i64, BoxError>;

    /// Adds a payment to an order. Returns `false` if there is no such order.
    async fn pay(tx: &mut Self::Tx, payment: &Payment) -> Result<bool, BoxError>;

    async fn list(&self) -> Result<Vec<Order>, BoxError>;
}

async fn create_order<S: Orders>(
    mut tx: Tx<S>,
    Json(details): Json<NewOrder>,
) -> Result<(StatusCode, Json<Order>), Failure> {
    let order = Order {
        number: S::insert(&mut tx, &details).await?,
        details,
        paid_cents: 0,
    };
    Ok((StatusCode::CREATED, Json(order)))
}

async fn list_orders<S: Orders>(State(orders): State<S>) -> Result<Json<Vec<Order>>, Failure> {
    Ok(Json(orders.list().await?))
}

async fn receive_payment<S: Orders>(mut tx: Tx<S>, Json(payment): Json<Payment>) -> Result<StatusCode, Failure> {
    if S::pay(&mut tx, &payment).await? {
        return Ok(StatusCode::NO_CONTENT);
    }
    // The payment may arrive before the order. This response is not stored, so the provider can try again.
    Ok(StatusCode::SERVICE_UNAVAILABLE)
}

/// Returns the id of the provider's event, which is the same whenever the provider repeats the event.
fn event_id(request: &Request<Bytes>) -> Option<String> {
    Some(serde_json::from_slice::<Payment>(request.body()).ok()?.id)
}

async fn serve<S: Orders>(orders: S, address: SocketAddr) -> Result<(), BoxError> {
    let inbox = Inbox::new(orders.clone(), "orders-api")?;
    inbox.setup().await?;
    orders.create_table().await?;
    // Clients may repeat a request for a month.
    tokio::spawn(inbox.purge_every(DAY, Purge::older_than(30 * DAY))?);
    let webhook = post(receive_payment::<S>).layer(IdempotencyLayer::webhook(inbox.clone(), event_id));
    // This API has no users. With users, call `per_caller`, so that they cannot get each other's responses.
    let app = Router::new()
        .route("/orders", get(list_orders::<S>).post(create_order::<S>))
        .route_layer(IdempotencyLayer::single_caller(inbox))
        .route("/webhooks/payments", webhook)
        .with_state(orders);
    let listener = tokio::net::TcpListener::bind(address).await?;
    println!("listening on http://{}", listener.local_addr()?);
    Ok(axum::serve(listener, app).await?)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let args = Args::parse();
    match args.store.split_once(':') {
        Some(("sqlite", path)) => serve(SqliteInbox::open(path).await?, args.listen).await,
        #[cfg(feature = "postgres")]
        Some(("postgres" | "postgresql", _)) => serve(postgres::connect(&args.store).await?, args.listen).await,
        _ => Err(format!("unknown store {:?}; see --help", args.store).into()),
    }
}
