//! Runs the examples of the guide's page about Kafka.

use std::time::Duration;

use inbox_consumer::Consumer;
use inbox_core::Inbox;
use inbox_kafka::Kafka;
use inbox_postgres::PostgresInbox;
use inbox_test_servers::Postgres;
use sqlx::PgPool;

use crate::server::SERVER;
use crate::support::{Topic, WAIT, publish};

const PAGE: &str = include_str!("../../../docs/src/brokers/kafka.md");

/// The part of the package `inbox-pattern` that the examples use.
mod inbox {
    pub(super) use inbox_consumer::{Consumer, Routes};
    pub(super) use inbox_core::{BoxError, Inbox, Message};
    pub(super) use {inbox_kafka as kafka, inbox_postgres as postgres};
}

mod example {
    use super::inbox;

    /// Leaves Ctrl-C to the person who runs the tests.
    mod tokio {
        pub(super) mod signal {
            pub(crate) fn ctrl_c() -> std::future::Pending<std::io::Result<()>> {
                std::future::pending()
            }
        }
    }

    include!("guide_example.rs");

    pub(super) async fn run(database_url: String, kafka_servers: String) {
        consume(&database_url, &kafka_servers).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn example_of_the_guide_stores_keys_as_text_and_runs_16_at_once() {
    assert!(PAGE.contains(include_str!("guide_example.rs")));
    let database = Postgres::start();
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let count = async |query: &'static str| sqlx::query_scalar::<_, i64>(query).fetch_one(&pool).await.ok();
    let mut topic = Topic::at(&SERVER.address());
    topic.name = "orders".into();
    SERVER.create_topic(&topic.name, 1, &[]);
    tokio::spawn(example::run(database.url(), SERVER.address()));
    WAIT.eventually("the table", async || {
        count("SELECT count(*) FROM invoices").await.is_some()
    })
    .await;

    let mut lock = pool.begin().await.unwrap();
    sqlx::query("LOCK TABLE invoices").execute(&mut *lock).await.unwrap();
    let messages: Vec<_> = (0..20).map(|n| topic.message(n, format!("customer-{n}"), 1)).collect();
    assert!(publish(&topic.publisher(), &messages).await.iter().all(Result::is_ok));
    let waiting = "SELECT count(*) FROM pg_locks WHERE relation = 'invoices'::regclass AND NOT granted";
    WAIT.eventually("16 handlers", async || count(waiting).await == Some(16))
        .await;
    lock.commit().await.unwrap();
    let customers = "SELECT count(DISTINCT customer) FROM invoices WHERE customer LIKE 'customer-%'";
    WAIT.eventually("20 invoices", async || count(customers).await == Some(20))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn order_does_not_block_the_customer_with_the_same_key_in_another_topic() {
    let database = Postgres::start();
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let tables =
        "CREATE TABLE customers (id bytea PRIMARY KEY); CREATE TABLE orders (customer bytea REFERENCES customers)";
    sqlx::raw_sql(tables).execute(&pool).await.unwrap();
    let inbox = Inbox::new(PostgresInbox::new(pool), "billing").unwrap();
    inbox.setup().await.unwrap();
    let [orders, customers] = [(); 2].map(|()| Topic::at(&SERVER.address()));
    for topic in [&orders, &customers] {
        SERVER.create_topic(&topic.name, 1, &[]);
    }

    let kafka = Kafka::new(&orders.config, &[&orders.name, &customers.name]).unwrap();
    let backoff = Duration::from_millis(50);
    let consumer = Consumer::new(kafka, inbox).backoff(backoff, backoff).attempts(u32::MAX);
    let counts = consumer.counts();
    let order_topic = orders.name.clone();
    let run = consumer.run(async |tx, message| {
        let insert = if message.subject == order_topic {
            "INSERT INTO orders VALUES ($1)"
        } else {
            "INSERT INTO customers VALUES ($1)"
        };
        sqlx::query(insert)
            .bind(message.key())
            .execute(&mut **tx)
            .await
            .map(drop)
    });
    let story = async {
        orders.produce(Some(b"42"), &[("id", Some(b"order"))], Some(b"")).await;
        WAIT.eventually("the order to fail", async || counts.get().failed > 0)
            .await;
        customers
            .produce(Some(b"42"), &[("id", Some(b"customer"))], Some(b""))
            .await;
        WAIT.eventually("both effects", async || counts.get().processed == 2)
            .await;
    };
    tokio::select! {
        result = run => panic!("{result:?}"),
        () = story => assert_eq!(counts.get().dead, 0),
    }
}
