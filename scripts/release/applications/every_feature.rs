//! An application that uses every feature of `inbox-pattern`. It uses the drivers only through their re-exports. It
//! processes a message with SQLite, which needs no server. The functions for the other stores only have to compile.

use inbox::http::{IdempotencyLayer, Tx, axum};
use inbox::kafka::{Kafka, KafkaPublisher, rdkafka};
use inbox::mongodb::MongoInbox;
use inbox::mongodb::mongodb::bson::{Document, doc};
use inbox::mysql::MySqlInbox;
use inbox::nats::{JetStream, async_nats};
use inbox::postgres::diesel_async::pooled_connection::deadpool::Pool as DieselPool;
use inbox::postgres::diesel_async::{AsyncPgConnection, SimpleAsyncConnection};
use inbox::postgres::sea_orm::{ConnectionTrait, DatabaseConnection};
use inbox::postgres::{PostgresInbox, deadpool_postgres, sqlx};
use inbox::rabbitmq::{Endpoint, Queue, RabbitMq, RabbitMqPublisher, lapin};
use inbox::redis::{RedisInbox, redis};
use inbox::sqlite::{SqliteInbox, SqliteTable, rusqlite};
use inbox::sqs::{SnsPublisher, Sqs, aws_sdk_sns, aws_sdk_sqs};
use inbox::{
    BoxError, Broker, Consumer, ConsumerGroup, Inbox, MemoryInbox, MessageId, Outcome, Publisher, Transactions,
};

/// Claims a message in a transaction of the application, and in one that the inbox begins.
pub async fn postgres(pool: sqlx::PgPool, id: MessageId) -> Result<Outcome<()>, BoxError> {
    let inbox = Inbox::new(PostgresInbox::new(pool.clone()), "billing")?;
    let mut tx = pool.begin().await?;
    if inbox.try_claim(&mut tx, id).await?.is_new() {
        sqlx::query("INSERT INTO invoices VALUES ($1)")
            .bind(1_i64)
            .execute(&mut *tx)
            .await?;
    }
    tx.commit().await?;
    let outcome = inbox.process(id, async |tx| {
        sqlx::query("INSERT INTO invoices VALUES ($1)")
            .bind(1_i64)
            .execute(&mut **tx)
            .await
            .map(drop)
    });
    Ok(outcome.await?)
}

/// Processes a message through each of the other drivers for PostgreSQL.
pub async fn other_drivers(
    tokio_postgres: deadpool_postgres::Pool,
    sea_orm: DatabaseConnection,
    diesel: DieselPool<AsyncPgConnection>,
    id: MessageId,
) -> inbox::Result<()> {
    const INSERT: &str = "INSERT INTO invoices VALUES (1)";
    let inbox = Inbox::new(PostgresInbox::new(tokio_postgres), "billing")?;
    let _ = inbox.process(id, async |tx| tx.execute(INSERT, &[]).await).await?;
    let inbox = Inbox::new(PostgresInbox::new(sea_orm), "billing")?;
    let _ = inbox
        .process(id, async |tx| tx.execute_unprepared(INSERT).await.map(drop))
        .await?;
    let inbox = Inbox::new(PostgresInbox::new(diesel), "billing")?;
    let _ = inbox.process(id, async |tx| tx.batch_execute(INSERT).await).await?;
    Ok(())
}

/// Claims a message in a transaction of the application.
pub async fn mysql(pool: sqlx::MySqlPool, id: MessageId) -> Result<(), BoxError> {
    let inbox = Inbox::new(MySqlInbox::new(pool.clone()), "billing")?;
    let mut tx = pool.begin().await?;
    if inbox.try_claim(&mut tx, id).await?.is_new() {
        sqlx::query("INSERT INTO invoices VALUES (?)")
            .bind(1_i64)
            .execute(&mut *tx)
            .await?;
    }
    tx.commit().await?;
    Ok(())
}

/// Claims a message in a transaction of the store, and in one that the inbox begins.
pub async fn redis(connection: redis::ConnectionInfo, id: MessageId) -> Result<Outcome<()>, BoxError> {
    let inbox = Inbox::new(RedisInbox::connect(connection).await?, "billing")?;
    let mut tx = inbox.store().begin().await?;
    if !inbox.is_duplicate(&mut tx, id).await? {
        tx.pipe().rpush("invoices", "1");
    }
    inbox.store().commit(tx).await?;
    let outcome = inbox.process(id, async |tx| {
        tx.pipe().rpush("invoices", "1");
        Ok::<_, BoxError>(())
    });
    Ok(outcome.await?)
}

/// Claims a message in a transaction that the inbox begins.
pub async fn mongodb(url: &str, id: MessageId) -> Result<Outcome<()>, BoxError> {
    let inbox = Inbox::new(MongoInbox::connect(url).await?, "billing")?;
    let outcome = inbox.process(id, async |tx| {
        let invoice = doc! { "order": 17 };
        tx.collection::<Document>("invoices")
            .insert_one(&invoice)
            .await
            .map(drop)
    });
    Ok(outcome.await?)
}

/// Creates an HTTP API whose requests can be repeated.
pub fn http(inbox: Inbox<SqliteInbox>) -> axum::Router {
    let handler = async |tx: Tx<SqliteInbox>| format!("invoice {}", tx.last_insert_rowid());
    let app = axum::Router::new().route("/invoices", axum::routing::post(handler));
    app.route_layer(IdempotencyLayer::single_caller(inbox))
}

/// Consumes messages from JetStream.
pub async fn nats(
    consumer: async_nats::jetstream::consumer::PullConsumer,
    inbox: Inbox<SqliteInbox>,
) -> inbox::Result<()> {
    let run = Consumer::new(JetStream::new(consumer)?, inbox).run(async |tx, message| {
        let order = String::from_utf8_lossy(&message.payload);
        tx.execute("INSERT INTO invoices VALUES (?1)", [order]).map(drop)
    });
    println!("{} messages processed", run.await?.processed);
    Ok(())
}

/// Connects to Kafka.
pub fn kafka(config: &rdkafka::ClientConfig) -> inbox::Result<(impl Broker, impl Publisher)> {
    Ok((Kafka::new(config, &["orders"])?, KafkaPublisher::new(config)?))
}

/// Connects to RabbitMQ with TLS.
pub async fn rabbitmq(url: &str, tls: lapin::tcp::OwnedTLSConfig) -> inbox::Result<(impl Broker, impl Publisher)> {
    let endpoint = Endpoint::new(url)?.tls(tls);
    let broker = RabbitMq::connect(endpoint.clone(), Queue::quorum("billing")).await?;
    Ok((broker, RabbitMqPublisher::new(endpoint)))
}

/// Consumes from a queue of SQS, and publishes to a topic of SNS.
pub fn sqs(
    (sqs, queue_url): (aws_sdk_sqs::Client, &str),
    (sns, topic_arn): (aws_sdk_sns::Client, &str),
) -> inbox::Result<(impl Broker, impl Publisher)> {
    Ok((Sqs::new(sqs, queue_url)?, SnsPublisher::new(sns, topic_arn)?))
}

/// Mounts the page for operators in the application's own service.
pub fn page(inbox: Inbox<SqliteInbox>, access: inbox::ui::Access) -> axum::Router {
    axum::Router::new().nest("/inbox", inbox::ui::router(inbox, access))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let id = MessageId::new("order-17")?;
    let inbox = Inbox::new(SqliteInbox::open(":memory:").await?, "billing")?;
    inbox.setup().await?;
    let memory = Inbox::new(MemoryInbox::new(), "billing")?;
    for redelivered in [false, true] {
        let outcome = inbox.process(id, async |tx| tx.execute_batch("SELECT 1")).await?;
        assert_eq!(matches!(outcome, Outcome::Duplicate(_)), redelivered);
        let outcome = memory.process(id, async |_tx| Ok::<_, BoxError>(())).await?;
        assert_eq!(matches!(outcome, Outcome::Duplicate(_)), redelivered);
    }

    let mut connection = rusqlite::Connection::open_in_memory()?;
    let (table, billing) = (SqliteTable::default(), ConsumerGroup::new("billing")?);
    table.setup(&mut connection)?;
    let tx = connection.transaction()?;
    assert!(table.try_claim_in(&tx, &billing, id)?.is_new());
    tx.commit()?;

    println!("every feature, on SQLite {}", rusqlite::version());
    Ok(())
}
