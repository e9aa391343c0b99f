//! An order service on PostgreSQL and NATS JetStream. It takes orders over HTTP, asks another service for their prices,
//! books invoices, payments and cancellations, and sends a reminder after two weeks unless nothing is owed.
//!
//! ```text
//! nats stream add SHOP --subjects 'orders.>,invoices.>' --defaults
//! nats consumer add SHOP orders --filter 'orders.>' --pull --defaults
//! nats reply prices 250 &
//! export DATABASE_URL=postgres://localhost/shop NATS_URL=nats://localhost LISTEN=127.0.0.1:8080
//! cargo run --example service --features http,json,nats,postgres,service
//! curl -H 'Idempotency-Key: 1' -d 'a bicycle' http://127.0.0.1:8080/orders
//! ```

use std::time::Duration;

use axum::extract::State;
use axum::routing::{Router, get, post};
use inbox::http::{Failure, IdempotencyLayer, Tx};
use inbox::nats::{JetStream, JetStreamPublisher, async_nats};
use inbox::postgres::{PostgresInbox as Store, PostgresTx, sqlx};
use inbox::{BoxError, Consumer, Inbox, Json, NewMessage, Outbox, Purge, Routes, Service, Status, Timer};

const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
const TABLES: &str = "CREATE TABLE IF NOT EXISTS orders (id bigserial PRIMARY KEY, item text);
                      CREATE TABLE IF NOT EXISTS bookings (order_id bigint, cents bigint, note text, id bigserial)";

#[derive(serde::Serialize, serde::Deserialize)]
struct Placed {
    order: i64,
    item: String,
}

#[derive(serde::Deserialize)]
struct Paid {
    order: i64,
    cents: i64,
}

#[derive(serde::Deserialize)]
struct Cancelled {
    order: i64,
}

struct Shop {
    outbox: Outbox<Store>,
    nats: async_nats::Client,
}

/// `POST /orders`. The order, its event and the response are committed together.
async fn place(outbox: State<Outbox<Store>>, mut tx: Tx<Store>, item: String) -> Result<String, Failure> {
    let insert = sqlx::query_scalar("INSERT INTO orders (item) VALUES ($1) RETURNING id");
    let order: i64 = insert.bind(&item).fetch_one(&mut **tx).await?;
    let event = NewMessage::json(format!("placed-{order}"), &Placed { order, item })?.subject("orders.placed");
    outbox.send(&mut tx, event.ordering_key(order.to_string())).await?;
    Ok(format!("order {order}\n"))
}

/// A step. It runs before the transaction, so a slow answer holds no lock and no connection.
async fn ask_price(Json(placed): Json<Placed>, shop: &Shop) -> Result<(i64, i64), BoxError> {
    let answer = shop.nats.request("prices", placed.item.into()).await?;
    Ok((placed.order, serde_json::from_slice(&answer.payload)?))
}

async fn bill(tx: &mut PostgresTx, (order, cents): (i64, i64), shop: &Shop) -> Result<(), BoxError> {
    let reminder = Timer::json(format!("remind-{order}"), &order)?.subject("invoices.overdue");
    shop.outbox.set_timer(tx, reminder.after(2 * WEEK)).await?;
    book(tx, shop, order, cents, "invoice").await
}

async fn pay(tx: &mut PostgresTx, Json(paid): Json<Paid>, shop: &Shop) -> Result<(), BoxError> {
    book(tx, shop, paid.order, -paid.cents, "payment").await
}

async fn cancel(tx: &mut PostgresTx, Json(cancelled): Json<Cancelled>, shop: &Shop) -> Result<(), BoxError> {
    let cents = owed(tx, cancelled.order).await?;
    book(tx, shop, cancelled.order, -cents, "cancellation").await
}

async fn book(tx: &mut PostgresTx, shop: &Shop, order: i64, cents: i64, note: &str) -> Result<(), BoxError> {
    let insert = sqlx::query("INSERT INTO bookings VALUES ($1, $2, $3)");
    insert.bind(order).bind(cents).bind(note).execute(&mut **tx).await?;
    if owed(tx, order).await? <= 0 {
        shop.outbox.cancel_timer(tx, &format!("remind-{order}")).await?;
    }
    Ok(())
}

async fn owed(tx: &mut PostgresTx, order: i64) -> sqlx::Result<i64> {
    let sum = "SELECT coalesce(sum(cents), 0)::bigint FROM bookings WHERE order_id = $1";
    sqlx::query_scalar(sum).bind(order).fetch_one(&mut **tx).await
}

fn routes(shop: Shop) -> Routes<PostgresTx, Shop> {
    Routes::new(shop)
        .on_prepared("orders.placed", ask_price, bill)
        .on("orders.paid", pay)
        .on("orders.cancelled", cancel)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt::init();
    let setting = |name| std::env::var(name).map_err(|_| format!("set the variable {name}"));
    let store = Store::connect(&setting("DATABASE_URL")?).await?;
    sqlx::raw_sql(TABLES).execute(store.pool()).await?;
    let inbox = Inbox::new(store, "orders")?;
    inbox.setup().await?;
    let (outbox, requests) = (Outbox::new(&inbox)?, inbox.for_group("orders-api")?);
    let nats = async_nats::connect(setting("NATS_URL")?).await?;
    let jetstream = async_nats::jetstream::new(nats.clone());
    let events = JetStream::new(jetstream.get_consumer_from_stream("orders", "SHOP").await?)?;
    let listener = tokio::net::TcpListener::bind(setting("LISTEN")?).await?;

    // The wiring. One call runs all parts, and stops them in the right order after SIGTERM or Ctrl-C.
    let consumer = Consumer::new(events.context(jetstream.clone()), inbox).in_order_of_keys();
    let service = Service::new().relay(outbox.relay(JetStreamPublisher::new(jetstream)).retention(WEEK));
    // An order needs only the database, so the service takes requests while the broker is down.
    let is_ready = |_: &str, status: Status| status.is_ready() || status == Status::BrokerUnavailable;
    let api = Router::new()
        .route("/orders", post(place).with_state(outbox.clone()))
        .route_layer(IdempotencyLayer::single_caller(requests.clone()))
        .route("/ready", get(service.probes().ready_if(is_ready).readiness()));
    let service = service
        .consumer(consumer.retention(WEEK), routes(Shop { outbox, nats }))
        .task(requests.purge_every(Duration::from_secs(3600), Purge::older_than(WEEK))?)
        .server(|stop| axum::serve(listener, api).with_graceful_shutdown(stop));
    Ok(service.run().await?)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicU32;
    use std::sync::atomic::Ordering::SeqCst;

    use futures_util::StreamExt;
    use inbox::{Delivered, TestKit};
    use inbox_test_servers::{Nats, postgres_url, unique_name};
    use serde_json::{Value, json};

    use super::{Inbox, NewMessage, Outbox, Shop, Store, TABLES, WEEK, async_nats, routes, sqlx};

    #[tokio::test]
    async fn a_duplicate_is_booked_once() {
        let shop = TestShop::open().await;
        for _ in rounds() {
            let (delivered, bookings) = shop.deliver(vec![placed(), paid(100), paid(100), cancelled()]).await;
            assert_eq!(bookings, ["invoice 250", "payment -100", "cancellation -150"]);
            assert_eq!((delivered.failed, delivered.sent.len()), (0, 0));
        }
    }

    #[tokio::test]
    async fn a_payment_waits_for_the_retries_of_its_order() {
        let shop = TestShop::open().await;
        for _ in rounds() {
            shop.refusals.store(2, SeqCst);
            let (delivered, bookings) = shop.deliver(vec![placed(), paid(250)]).await;
            assert_eq!(bookings, ["invoice 250", "payment -250"]);
            assert_eq!((delivered.failed, delivered.dead_letters.len()), (2, 0));
            assert_eq!(delivered.sent, [], "the payment has cancelled the reminder");
        }
    }

    #[tokio::test]
    async fn an_unpaid_order_gets_a_reminder_after_two_weeks() {
        let shop = TestShop::open().await;
        for _ in rounds() {
            let (delivered, _) = shop.deliver(vec![placed(), paid(100)]).await;
            let subjects: Vec<_> = delivered.sent.iter().map(|sent| &sent.subject).collect();
            assert_eq!(subjects, ["invoices.overdue"]);
            assert!(delivered.skipped.abs_diff(2 * WEEK) < WEEK / 100);
        }
    }

    #[tokio::test]
    async fn a_poison_message_is_a_dead_letter_at_once() {
        let shop = TestShop::open().await;
        for _ in rounds() {
            let poison = event("paid", &json!({"order": 17, "cents": "a lot"}));
            let (delivered, bookings) = shop.deliver(vec![placed(), poison, cancelled()]).await;
            // The cancellation waits behind the dead letter, because it has the same key.
            assert_eq!(bookings, ["invoice 250"]);
            assert_eq!((delivered.failed, delivered.dead_letters.len()), (1, 1));
            let error = &delivered.dead_letters[0].error;
            assert!(error.contains("the field `cents`"), "{error}");
        }
    }

    fn placed() -> NewMessage {
        event("placed", &json!({"order": 17, "item": "a pen"}))
    }

    fn paid(cents: i64) -> NewMessage {
        event("paid", &json!({"order": 17, "cents": cents}))
    }

    fn cancelled() -> NewMessage {
        event("cancelled", &json!({"order": 17}))
    }

    fn event(name: &str, payload: &Value) -> NewMessage {
        let event = NewMessage::json(format!("{name}-17"), payload).unwrap();
        event.subject(format!("orders.{name}")).ordering_key("17")
    }

    /// `INBOX_TEST_ROUNDS=200` repeats each test, to show that none depends on timing.
    fn rounds() -> std::ops::Range<u32> {
        0..std::env::var("INBOX_TEST_ROUNDS").map_or(1, |rounds| rounds.parse().unwrap())
    }

    /// A new database, and a service for prices.
    struct TestShop {
        pool: sqlx::PgPool,
        nats: async_nats::Client,
        /// How many of the next requests for a price fail.
        refusals: Arc<AtomicU32>,
        _server: Nats,
    }

    impl TestShop {
        async fn open() -> Self {
            let (admin, name) = (sqlx::PgPool::connect(&postgres_url()).await.unwrap(), unique_name());
            let create = sqlx::AssertSqlSafe(format!("CREATE DATABASE {name}"));
            sqlx::raw_sql(create).execute(&admin).await.unwrap();
            let pool = sqlx::PgPool::connect_lazy_with((*admin.connect_options()).clone().database(&name));
            sqlx::raw_sql(TABLES).execute(&pool).await.unwrap();

            let (server, refusals) = (Nats::start(), Arc::new(AtomicU32::new(0)));
            let nats = async_nats::connect(server.url()).await.unwrap();
            let mut requests = nats.subscribe("prices").await.unwrap();
            let (prices, left) = (nats.clone(), Arc::clone(&refusals));
            tokio::spawn(async move {
                while let Some(request) = requests.next().await {
                    let refuses = left.fetch_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok();
                    let answer = if refuses { "busy" } else { "250" };
                    prices.publish(request.reply.unwrap(), answer.into()).await.unwrap();
                }
            });
            Self {
                pool,
                nats,
                refusals,
                _server: server,
            }
        }

        /// Delivers events to a new consumer group, and takes its bookings out of the table.
        async fn deliver(&self, events: Vec<NewMessage>) -> (Delivered, Vec<String>) {
            let inbox = Inbox::new(Store::new(self.pool.clone()), unique_name()).unwrap();
            inbox.setup().await.unwrap();
            let shop = Shop {
                outbox: Outbox::new(&inbox).unwrap(),
                nats: self.nats.clone(),
            };
            let kit = TestKit::new(&inbox, routes(shop)).consumer(inbox::Consumer::in_order_of_keys);
            let delivered = kit.deliver(events).await.unwrap();

            let take =
                "WITH taken AS (DELETE FROM bookings RETURNING *) SELECT note || ' ' || cents FROM taken ORDER BY id";
            (delivered, sqlx::query_scalar(take).fetch_all(&self.pool).await.unwrap())
        }
    }
}
