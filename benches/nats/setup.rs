//! The streams, tables and effects that all programs share.

use inbox::nats::async_nats::jetstream::consumer::{PullConsumer, pull};
use inbox::nats::async_nats::jetstream::{self, Context, stream};
use inbox::nats::async_nats::{self, HeaderMap};
use inbox::postgres::PostgresInbox;
use inbox::postgres::sqlx::postgres::PgPoolOptions;
use inbox::postgres::sqlx::{self, PgConnection, PgPool};
use inbox::{BoxError, Checkpointing, Inbox};
use inbox_test_servers::unique_name;

/// The shape of the fastest pipelines, with and without the library.
pub(crate) const BATCH: usize = 250;
pub(crate) const CONCURRENCY: usize = 3;
pub(crate) const PREFETCH: usize = 1_000;

pub(crate) struct Setup {
    pub(crate) context: Context,
    pub(crate) pool: PgPool,
    pub(crate) inbox: Inbox<PostgresInbox>,
}

/// The messages of one run.
pub(crate) struct Work {
    pub(crate) context: Context,
    pub(crate) consumer: PullConsumer,
    pub(crate) checkpointing: Checkpointing,
    pub(crate) messages: u32,
    pub(crate) pool: PgPool,
    pub(crate) inbox: Inbox<PostgresInbox>,
}

impl Setup {
    pub(crate) async fn connect(nats: &str, postgres: &str) -> Self {
        let context = jetstream::new(async_nats::connect(nats).await.unwrap());
        let pool = PgPoolOptions::new()
            .max_connections(24)
            .connect(postgres)
            .await
            .unwrap();
        sqlx::query("CREATE TABLE IF NOT EXISTS effects (n bigint)")
            .execute(&pool)
            .await
            .unwrap();
        // The handwritten programs reset nothing either.
        let store = PostgresInbox::builder(pool.clone()).share_settings_between_handlers();
        let inbox = Inbox::new(store.build().unwrap(), "billing").unwrap();
        inbox.setup().await.unwrap();
        Self { context, pool, inbox }
    }

    /// Creates the stream with this many messages, unless it exists.
    pub(crate) async fn publish(&self, messages: u32) {
        let name = stream_name(messages);
        let config = stream::Config {
            name: name.clone(),
            ..stream::Config::default()
        };
        let stream = self.context.get_or_create_stream(config).await.unwrap();
        let mut confirmations = Vec::new();
        for n in stream.cached_info().state.messages..u64::from(messages) {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Msg-Id", format!("order-{n}").as_str());
            confirmations.push(
                self.context
                    .publish_with_headers(name.clone(), headers, n.to_string().into())
                    .await
                    .unwrap(),
            );
            if confirmations.len() == 1_000 || n + 1 == u64::from(messages) {
                for confirmation in confirmations.drain(..) {
                    confirmation.await.unwrap();
                }
            }
        }
    }

    pub(crate) async fn work(&self, messages: u32) -> Work {
        let config = pull::Config {
            durable_name: Some(unique_name()),
            max_ack_pending: 5_000,
            ..pull::Config::default()
        };
        let consumer = self
            .context
            .create_consumer_on_stream(config, stream_name(messages))
            .await
            .unwrap();
        Work {
            context: self.context.clone(),
            consumer,
            checkpointing: Checkpointing::On,
            messages,
            pool: self.pool.clone(),
            inbox: self.inbox.clone(),
        }
    }
}

impl Work {
    pub(crate) fn reset_between_handlers(&mut self) {
        let store = PostgresInbox::builder(self.pool.clone()).reset_between_handlers("");
        self.inbox = Inbox::new(store.build().unwrap(), "billing").unwrap();
    }

    pub(crate) async fn check_and_clear(self) {
        let rows: i64 = sqlx::query_scalar("SELECT count(*) FROM effects")
            .fetch_one(&self.pool)
            .await
            .unwrap();
        assert_eq!(rows, i64::from(self.messages));
        sqlx::query("TRUNCATE effects, inbox_events, inbox_pending, inbox_checkpoints")
            .execute(&self.pool)
            .await
            .unwrap();
    }
}

fn stream_name(messages: u32) -> String {
    format!("ORDERS-{messages}")
}

pub(crate) fn number(payload: &[u8]) -> i64 {
    std::str::from_utf8(payload).unwrap().parse().unwrap()
}

pub(crate) async fn write_effect(tx: &mut PgConnection, payload: &[u8]) -> Result<(), BoxError> {
    sqlx::query("INSERT INTO effects VALUES ($1)")
        .bind(number(payload))
        .execute(tx)
        .await?;
    Ok(())
}

pub(crate) async fn write_effects(tx: &mut PgConnection, numbers: Vec<i64>) -> Result<(), BoxError> {
    sqlx::query("INSERT INTO effects SELECT unnest($1)")
        .bind(numbers)
        .execute(tx)
        .await?;
    Ok(())
}
