//! PgBouncer in transaction mode, and what Pgpool-II needs from the store.

use inbox_core::{Inbox, Outcome, PendingState, Upkeep};
use inbox_postgres::{PostgresInbox, PostgresTx, sqlx};
use inbox_test_servers::PgBouncer;
use sqlx::AssertSqlSafe;

use crate::database::{Database, id, pool, proxy};
use crate::requests::statements;

async fn inbox(database: &Database, bouncer: &PgBouncer, prepared: bool) -> Inbox<PostgresInbox> {
    let builder = PostgresInbox::builder(pool(bouncer.url().parse().unwrap(), 6).await);
    let builder = builder.schema(&database.schema).prepared_statements(prepared);
    Inbox::new(builder.build().unwrap(), "billing").unwrap()
}

async fn work(inbox: &Inbox<PostgresInbox>, schema: &str) -> Vec<inbox_core::Result<Outcome<()>>> {
    let workers: Vec<_> = (0..6)
        .map(|worker| {
            let (inbox, effect) = (inbox.clone(), format!("INSERT INTO {schema}.effects VALUES ('a')"));
            tokio::spawn(async move {
                let mut outcomes = Vec::new();
                for number in 0..50 {
                    let run = async |tx: &mut PostgresTx| {
                        sqlx::raw_sql(AssertSqlSafe(effect.clone()))
                            .execute(&mut **tx)
                            .await
                            .map(drop)
                    };
                    outcomes.push(inbox.process(id(format!("{worker}-{number}")), run).await);
                }
                outcomes
            })
        })
        .collect();
    let mut outcomes = Vec::new();
    for worker in workers {
        outcomes.extend(worker.await.unwrap());
    }
    outcomes
}

#[tokio::test]
async fn works_without_prepared_statements() {
    let database = Database::new(1).await;
    let bouncer = PgBouncer::before(database.options().get_host(), database.options().get_port(), 2, None);
    let inbox = inbox(&database, &bouncer, false).await;
    inbox.setup().await.unwrap();
    let outcomes = work(&inbox, &database.schema).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!(database.counts().await, (300, 300));
}

#[tokio::test]
async fn lost_prepared_statements_are_retryable_and_name_the_setting() {
    let database = Database::new(1).await;
    let bouncer = PgBouncer::before(database.options().get_host(), database.options().get_port(), 2, None);
    inbox(&database, &bouncer, false).await.store().setup().await.unwrap();
    let inbox = inbox(&database, &bouncer, true)
        .await
        .with_retry(inbox_core::RetryPolicy::never());
    let errors: Vec<_> = work(&inbox, &database.schema)
        .await
        .into_iter()
        .filter_map(Result::err)
        .collect();
    assert!(!errors.is_empty());
    for error in errors {
        assert!(
            error.is_retryable() && error.to_string().contains("max_prepared_statements"),
            "{error:?}"
        );
    }
}

/// Without the comment, Pgpool-II sends a transaction's first reads to a standby, which may lack recent commits.
#[tokio::test]
async fn lookups_tell_pgpool_to_use_the_primary() {
    let database = Database::new(1).await;
    database.inbox().await;
    let (proxy, options) = proxy(&database);
    let inbox = Inbox::new(PostgresInbox::new(pool(options, 1).await), "billing").unwrap();
    proxy.requests();
    inbox.store().find(&inbox.key(id("a"))).await.unwrap();
    inbox.count_pending().await.unwrap();
    inbox.list_pending(PendingState::Dead, None, 1).await.unwrap();

    // A request that starts with `P` prepares a statement.
    let mut prepared = statements(&proxy);
    prepared.retain(|request| request.starts_with('P'));
    assert!(prepared.len() >= 3, "{prepared:?}");
    for request in prepared {
        assert!(request.contains("\0/*NO LOAD BALANCE*/"), "{request}");
    }
}
