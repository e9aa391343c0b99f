//! The stream and the backlog that all programs share.

use std::process::{Command, Stdio};

use inbox::nats::async_nats::jetstream::{self, Context, stream};
use inbox::nats::async_nats::{self, HeaderMap};
use inbox::postgres::PostgresInbox;
use inbox::postgres::sqlx::{self, PgPool};
use inbox::{Inbox, Outbox};

/// The name of the stream, and its subject.
pub(crate) const INVOICES: &str = "invoices";

/// A message's id, subject and payload.
pub(crate) type Event = (String, String, Vec<u8>);

pub(crate) struct Setup {
    pub(crate) nats_url: String,
    pub(crate) postgres_url: String,
    pub(crate) context: Context,
    pub(crate) pool: PgPool,
    pub(crate) inbox: Inbox<PostgresInbox>,
    pub(crate) outbox: Outbox<PostgresInbox>,
}

impl Setup {
    pub(crate) async fn connect(nats: &str, postgres: &str) -> Self {
        let pool = PgPool::connect(postgres).await.unwrap();
        let inbox = Inbox::new(PostgresInbox::new(pool.clone()), "billing").unwrap();
        inbox.setup().await.unwrap();
        Self {
            nats_url: nats.into(),
            postgres_url: postgres.into(),
            context: jetstream::new(async_nats::connect(nats).await.unwrap()),
            outbox: Outbox::new(&inbox).unwrap(),
            pool,
            inbox,
        }
    }

    /// Creates an empty stream, and writes the rows that this many calls of `Outbox::send` would write.
    pub(crate) async fn fill(&self, messages: u32) {
        const FILL: &str = "
            WITH records AS (
                INSERT INTO inbox_events (event_id, consumer_group)
                SELECT md5(n::text)::uuid, 'billing-outbox' FROM generate_series(1, $1) n RETURNING *)
            INSERT INTO inbox_pending
                (event_id, consumer_group, message_id, state, attempts, token, available_at, subject, payload)
            SELECT event_id, consumer_group, event_id, 'waiting', 0, 0, clock_timestamp(), $2,
                convert_to(json_build_object('invoice', event_id, 'cents', 250)::text, 'UTF8') FROM records";
        self.context
            .create_stream(stream::Config::from(INVOICES))
            .await
            .unwrap();
        sqlx::query(FILL)
            .bind(i64::from(messages))
            .bind(INVOICES)
            .execute(&self.pool)
            .await
            .unwrap();
        self.run("ANALYZE inbox_events, inbox_pending; CHECKPOINT").await;
    }

    pub(crate) async fn check_and_clear(&self, messages: u32) {
        let stream = self.context.get_stream(INVOICES).await.unwrap();
        assert_eq!(stream.cached_info().state.messages, u64::from(messages));
        self.context.delete_stream(INVOICES).await.unwrap();
        self.run("TRUNCATE inbox_events, inbox_pending").await;
    }

    pub(crate) async fn run(&self, statements: &'static str) {
        sqlx::raw_sql(statements).execute(&self.pool).await.unwrap();
    }

    /// Publishes without the library, and then waits for all confirmations.
    pub(crate) async fn publish(&self, events: Vec<Event>) {
        let mut confirmations = Vec::with_capacity(events.len());
        for (id, subject, payload) in events {
            let mut headers = HeaderMap::new();
            headers.insert(async_nats::header::NATS_MESSAGE_ID, id.as_str());
            confirmations.push(
                self.context
                    .publish_with_headers(subject, headers, payload.into())
                    .await
                    .unwrap(),
            );
        }
        for confirmation in confirmations {
            confirmation.await.unwrap();
        }
    }
}

/// Runs a program, and returns the numbers that it prints.
pub(crate) fn figures(program: &mut Command) -> Vec<f64> {
    let output = program.stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "{program:?} failed");
    String::from_utf8_lossy(&output.stdout)
        .split_whitespace()
        .map(|number| number.parse().unwrap())
        .collect()
}

pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
