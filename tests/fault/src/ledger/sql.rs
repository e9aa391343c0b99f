//! Effects in the SQL databases.

mod older_sqlx;

use std::time::Duration;

use custom_store::SqlTable;
use inbox::mysql::{MySqlInbox, MySqlTx};
use inbox::postgres::{PostgresInbox, PostgresTx};
use inbox::sqlite::{SqliteInbox, SqliteTx};
use inbox::{BoxError, Transactions};
use inbox_key_value::KeyValueInbox;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{AssertSqlSafe, MySqlPool, PgPool, query_as, raw_sql};
use tokio::time::sleep;

use super::{Ledger, Settings};
use crate::early_end::{Statement, Tolerance};
use crate::workload::{Effect, Event, Group, KEYS};

// The statements contain only the test's own numbers and names. Without parameters, they work in every dialect.

fn create_tables() -> String {
    let counters: Vec<String> = (0..KEYS + 2).map(|id| format!("({id}, 0)")).collect();
    format!(
        "CREATE TABLE effects (id BIGINT PRIMARY KEY, consumer_group TEXT, number BIGINT, invoice BIGINT, turn BIGINT);
         CREATE TABLE counters (id INTEGER PRIMARY KEY, turn BIGINT);
         INSERT INTO counters VALUES {}",
        counters.join(", ")
    )
}

fn increment(counter: u16) -> String {
    format!("UPDATE counters SET turn = turn + 1 WHERE id = {counter}")
}

fn append(
    group: Group,
    Event {
        number, key, invoice, ..
    }: Event,
) -> String {
    let turn = if group.is_ordered() {
        format!("(SELECT turn FROM counters WHERE id = {key})")
    } else {
        "0".into()
    };
    // Galera needs a primary key. It is random, so that it does not reject a repeated effect.
    let id = fastrand::i64(0..);
    format!(
        "INSERT INTO effects VALUES ({id}, '{}', {number}, {invoice}, {turn})",
        group.name()
    )
}

fn effects(group: Group) -> String {
    format!(
        "SELECT number, invoice FROM effects WHERE consumer_group = '{}' ORDER BY turn",
        group.name()
    )
}

fn age_records(group: Group, day: &str) -> String {
    format!(
        "UPDATE inbox_events SET processed_at = processed_at - {day} WHERE consumer_group = '{}'",
        group.name()
    )
}

async fn hold_snapshot<D: sqlx::Database>(pool: &sqlx::Pool<D>, begin: &'static str) -> BoxError
where
    for<'c> &'c mut D::Connection: sqlx::Executor<'c>,
{
    const PAUSE: Duration = Duration::from_millis(200);
    loop {
        if let Ok(mut tx) = pool.begin_with(begin).await {
            while raw_sql("SELECT 1").execute(&mut *tx).await.is_ok() {
                sleep(PAUSE).await;
            }
        }
        sleep(PAUSE).await;
    }
}

/// Consumers log in as `service`, and switch to `app`. That role may not end or cancel the sessions of `service`.
const ROLES: &str = "
    CREATE ROLE app IN ROLE pg_read_all_stats;
    GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO app;
    CREATE ROLE service LOGIN IN ROLE app;
    -- By default, each deadlock lasts a second.
    ALTER ROLE service SET deadlock_timeout = '50ms'";

const SET_ROLE: &str = "SET ROLE app";

/// One process has strict transactions, and its pool sets the role. In the others, only handlers do.
const fn is_strict(settings: Settings) -> bool {
    settings.process == 2 && !settings.is_behind_pooler
}

impl Ledger for PostgresInbox {
    async fn open_shards(url: &str, settings: Option<Settings>) -> Result<Vec<Self>, BoxError> {
        let Some(settings) = settings else {
            return Ok(vec![Self::new(PgPool::connect(url).await?)]);
        };
        let (mut pool, is_strict) = (PgPoolOptions::new(), is_strict(settings));
        if is_strict {
            pool = pool.after_connect(|conn, _| Box::pin(async { raw_sql(SET_ROLE).execute(conn).await.map(drop) }));
        }
        let login = url.parse::<PgConnectOptions>()?.username("service");
        let builder = Self::builder(pool.connect_with(login).await?).prepared_statements(!settings.is_behind_pooler);
        let builder = builder.chained_transactions(true).reset_between_handlers("");
        Ok(vec![builder.strict_transactions(is_strict).build()?])
    }

    async fn create_tables(&self) -> Result<(), BoxError> {
        let statements = format!("{}; {ROLES}", create_tables());
        raw_sql(AssertSqlSafe(statements)).execute(self.pool()).await?;
        Ok(())
    }

    async fn hold_snapshot(&self) -> BoxError {
        hold_snapshot(self.pool(), "BEGIN ISOLATION LEVEL REPEATABLE READ").await
    }

    async fn increment(tx: &mut PostgresTx, counter: u16) -> Result<(), BoxError> {
        raw_sql(AssertSqlSafe(increment(counter))).execute(&mut **tx).await?;
        Ok(())
    }

    async fn append(tx: &mut PostgresTx, group: Group, event: Event) -> Result<(), BoxError> {
        raw_sql(AssertSqlSafe(append(group, event))).execute(&mut **tx).await?;
        Ok(())
    }

    async fn effects(&self, group: Group) -> Result<Vec<Effect>, BoxError> {
        Ok(query_as(AssertSqlSafe(effects(group))).fetch_all(self.pool()).await?)
    }

    async fn age_records(&self, group: Group) -> Result<(), BoxError> {
        let statement = age_records(group, "INTERVAL '1 day'");
        raw_sql(AssertSqlSafe(statement)).execute(self.pool()).await?;
        Ok(())
    }

    fn tolerance(settings: Settings) -> Option<Tolerance> {
        Some(if is_strict(settings) {
            Tolerance::Anything
        } else {
            Tolerance::NoLaterWrites
        })
    }

    async fn end_early(tx: &mut PostgresTx, statement: Statement) -> Result<(), BoxError> {
        let statements = format!("{SET_ROLE}; {}", statement.sql());
        raw_sql(AssertSqlSafe(statements)).execute(&mut **tx).await?;
        Ok(())
    }
}

impl Ledger for KeyValueInbox<SqlTable> {
    /// The test cannot make its records older. The group of timers purges them all the same.
    const PURGES: bool = false;

    async fn open_shards(url: &str, _: Option<Settings>) -> Result<Vec<Self>, BoxError> {
        let options = url.parse::<PgConnectOptions>()?.options([("deadlock_timeout", "50ms")]);
        Ok(vec![Self::new(SqlTable::new(options, 14))])
    }

    async fn create_tables(&self) -> Result<(), BoxError> {
        raw_sql(AssertSqlSafe(create_tables()))
            .execute(&self.database().pool)
            .await?;
        Ok(())
    }

    async fn increment(tx: &mut Self::Tx, counter: u16) -> Result<(), BoxError> {
        raw_sql(AssertSqlSafe(increment(counter))).execute(&mut ***tx).await?;
        Ok(())
    }

    async fn append(tx: &mut Self::Tx, group: Group, event: Event) -> Result<(), BoxError> {
        raw_sql(AssertSqlSafe(append(group, event))).execute(&mut ***tx).await?;
        Ok(())
    }

    async fn effects(&self, group: Group) -> Result<Vec<Effect>, BoxError> {
        Ok(query_as(AssertSqlSafe(effects(group)))
            .fetch_all(&self.database().pool)
            .await?)
    }

    async fn age_records(&self, _: Group) -> Result<(), BoxError> {
        Err("their times are part of their keys".into())
    }

    fn tolerance(_: Settings) -> Option<Tolerance> {
        None
    }

    async fn end_early(_: &mut Self::Tx, _: Statement) -> Result<(), BoxError> {
        Err("its handlers do not end their transactions".into())
    }
}

impl Ledger for MySqlInbox {
    async fn open_shards(url: &str, _: Option<Settings>) -> Result<Vec<Self>, BoxError> {
        Ok(vec![Self::new(MySqlPool::connect(url).await?)])
    }

    async fn create_tables(&self) -> Result<(), BoxError> {
        raw_sql(AssertSqlSafe(create_tables())).execute(self.pool()).await?;
        Ok(())
    }

    async fn hold_snapshot(&self) -> BoxError {
        hold_snapshot(
            self.pool(),
            "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; START TRANSACTION WITH CONSISTENT SNAPSHOT",
        )
        .await
    }

    async fn increment(tx: &mut MySqlTx, counter: u16) -> Result<(), BoxError> {
        raw_sql(AssertSqlSafe(increment(counter))).execute(&mut **tx).await?;
        Ok(())
    }

    async fn append(tx: &mut MySqlTx, group: Group, event: Event) -> Result<(), BoxError> {
        raw_sql(AssertSqlSafe(append(group, event))).execute(&mut **tx).await?;
        Ok(())
    }

    async fn effects(&self, group: Group) -> Result<Vec<Effect>, BoxError> {
        Ok(query_as(AssertSqlSafe(effects(group))).fetch_all(self.pool()).await?)
    }

    async fn age_records(&self, group: Group) -> Result<(), BoxError> {
        let statement = age_records(group, "INTERVAL 1 DAY");
        raw_sql(AssertSqlSafe(statement)).execute(self.pool()).await?;
        Ok(())
    }

    fn tolerance(_: Settings) -> Option<Tolerance> {
        Some(Tolerance::NoCommitAfterRollback)
    }

    async fn end_early(tx: &mut MySqlTx, statement: Statement) -> Result<(), BoxError> {
        raw_sql(statement.sql()).execute(&mut **tx).await?;
        Ok(())
    }
}

impl Ledger for SqliteInbox {
    async fn open_shards(url: &str, _: Option<Settings>) -> Result<Vec<Self>, BoxError> {
        Ok(vec![Self::open(url).await?])
    }

    async fn create_tables(&self) -> Result<(), BoxError> {
        let tx = self.begin().await?;
        tx.execute_batch(&create_tables())?;
        Ok(self.commit(tx).await?)
    }

    async fn increment(tx: &mut SqliteTx, counter: u16) -> Result<(), BoxError> {
        Ok(tx.execute_batch(&increment(counter))?)
    }

    async fn append(tx: &mut SqliteTx, group: Group, event: Event) -> Result<(), BoxError> {
        Ok(tx.execute_batch(&append(group, event))?)
    }

    async fn effects(&self, group: Group) -> Result<Vec<Effect>, BoxError> {
        let tx = self.begin().await?;
        let mut query = tx.prepare(&effects(group))?;
        Ok(query.query_map([], |row| row.try_into())?.collect::<Result<_, _>>()?)
    }

    async fn age_records(&self, group: Group) -> Result<(), BoxError> {
        let tx = self.begin().await?;
        tx.execute_batch(&age_records(group, "24 * 60 * 60 * 1000"))?;
        Ok(self.commit(tx).await?)
    }

    fn tolerance(_: Settings) -> Option<Tolerance> {
        Some(Tolerance::Anything)
    }

    async fn end_early(tx: &mut SqliteTx, statement: Statement) -> Result<(), BoxError> {
        Ok(tx.execute_batch(statement.sql())?)
    }
}
