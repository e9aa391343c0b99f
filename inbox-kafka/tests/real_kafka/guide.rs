//! Runs the example of the guide's page about Kafka.

use inbox_test_servers::Postgres;
use sqlx::PgPool;

use crate::server::SERVER;
use crate::support::{Topic, eventually, publish};

mod example {
    /// The part of the package `inbox-pattern` that the example uses.
    mod inbox {
        pub(super) use inbox_consumer::Consumer;
        pub(super) use inbox_core::{BoxError, Inbox};
        pub(super) use {inbox_kafka as kafka, inbox_postgres as postgres};
    }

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
    assert!(include_str!("../../../docs/src/brokers/kafka.md").contains(include_str!("guide_example.rs")));
    let database = Postgres::start();
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let count = async |query: &'static str| sqlx::query_scalar::<_, i64>(query).fetch_one(&pool).await.ok();
    let mut topic = Topic::at(&SERVER.address());
    topic.name = "orders".into();
    SERVER.create_topic(&topic.name, 1, &[]);
    tokio::spawn(example::run(database.url(), SERVER.address()));
    eventually("the table", async || {
        count("SELECT count(*) FROM invoices").await.is_some()
    })
    .await;

    let mut lock = pool.begin().await.unwrap();
    sqlx::query("LOCK TABLE invoices").execute(&mut *lock).await.unwrap();
    let messages: Vec<_> = (0..20).map(|n| topic.message(n, format!("customer-{n}"), 1)).collect();
    assert!(publish(&topic.publisher(), &messages).await.iter().all(Result::is_ok));
    let waiting = "SELECT count(*) FROM pg_locks WHERE relation = 'invoices'::regclass AND NOT granted";
    eventually("16 handlers", async || count(waiting).await == Some(16)).await;
    lock.commit().await.unwrap();
    let customers = "SELECT count(DISTINCT customer) FROM invoices WHERE customer LIKE 'customer-%'";
    eventually("20 invoices", async || count(customers).await == Some(20)).await;
}
