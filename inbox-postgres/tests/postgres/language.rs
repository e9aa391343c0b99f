//! A driver that infers the codes of errors from their texts, as that for diesel 2.3 does.

use std::error::Error;

use inbox_consumer::Consumer;
use inbox_core::{BoxError, ErrorKind, Health, Inbox, Severity, Upkeep};
use inbox_postgres::PostgresInbox;
use inbox_postgres::driver::{Cause, Connection, Pool, Query, Row};
use sqlx::PgPool;

use crate::consumer::broker;
use crate::database::Database;

type Inner = <PgPool as Pool>::Connection;

/// A pool or a connection that understands all texts of the server, or none.
#[derive(Clone)]
struct Inferring<T, const UNDERSTANDS: bool>(T);

impl<const UNDERSTANDS: bool> Pool for Inferring<PgPool, UNDERSTANDS> {
    type Connection = Inferring<Inner, UNDERSTANDS>;

    async fn acquire(&self) -> Result<Self::Connection, BoxError> {
        Ok(Inferring(self.0.acquire().await?))
    }

    fn infers_codes() -> bool {
        true
    }

    fn close(conn: Self::Connection) {
        <PgPool as Pool>::close(conn.0);
    }
}

impl<const UNDERSTANDS: bool> Connection for Inferring<Inner, UNDERSTANDS> {
    async fn query(&mut self, query: Query<'_>) -> Result<Vec<Row>, BoxError> {
        self.0.query(query).await
    }

    async fn execute(&mut self, query: Query<'_>) -> Result<u64, BoxError> {
        self.0.execute(query).await
    }

    async fn run(&mut self, statements: &str) -> Result<(), BoxError> {
        self.0.run(statements).await
    }

    fn cause(error: &(dyn Error + 'static)) -> Option<Cause> {
        match Inner::cause(error)? {
            Cause::Server(_) if !UNDERSTANDS => Some(Cause::Server("XX000".into())),
            cause => Some(cause),
        }
    }
}

fn has_fault_of_language(health: &Health) -> bool {
    let mut findings = health.findings().iter();
    findings.any(|finding| finding.severity == Severity::Fault && finding.remedy.contains("lc_messages"))
}

#[tokio::test]
async fn check_fails_if_a_driver_like_that_for_diesel_does_not_understand_the_server() {
    let database = Database::new(1).await;
    database.inbox().await;
    let english = PostgresInbox::new(Inferring::<_, true>(database.pool.clone()));
    assert!(!has_fault_of_language(&english.check().await.unwrap()));
    let foreign = PostgresInbox::new(Inferring::<_, false>(database.pool.clone()));
    assert!(has_fault_of_language(&foreign.check().await.unwrap()));
}

#[tokio::test]
async fn consumer_refuses_to_start_if_its_driver_does_not_understand_the_server() {
    let database = Database::new(2).await;
    database.inbox().await;
    let english = PostgresInbox::new(Inferring::<_, true>(database.pool.clone()));
    Inbox::new(english, "billing").unwrap().probe().await.unwrap();

    let foreign = PostgresInbox::new(Inferring::<_, false>(database.pool.clone()));
    let (inbox, broker) = (Inbox::new(foreign, "billing").unwrap(), broker(1));
    let consumer = Consumer::new(broker.clone(), inbox).run(async |_, _| Ok::<_, BoxError>(()));
    let error = Box::pin(consumer).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Schema, "{error}");
    assert!(error.to_string().contains("lc_messages"), "{error}");
    assert_eq!(broker.unacknowledged(), 1);
}
