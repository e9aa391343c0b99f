//! Effects in the SQL databases.

use inbox::mysql::{MySqlInbox, MySqlTx};
use inbox::postgres::{PostgresInbox, PostgresTx};
use inbox::sqlite::{SqliteInbox, SqliteTx};
use inbox::{BoxError, Transactions};
use sqlx::postgres::PgConnectOptions;
use sqlx::{AssertSqlSafe, MySqlPool, PgPool, query_as, raw_sql};

use super::Ledger;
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
    let turn = match group {
        Group::Racing => "0".into(),
        _ => format!("(SELECT turn FROM counters WHERE id = {key})"),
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

impl Ledger for PostgresInbox {
    async fn open_shards(url: &str) -> Result<Vec<Self>, BoxError> {
        // By default, each deadlock lasts a second.
        let options = url.parse::<PgConnectOptions>()?.options([("deadlock_timeout", "50ms")]);
        Ok(vec![Self::new(PgPool::connect_with(options).await?)])
    }

    async fn create_tables(&self) -> Result<(), BoxError> {
        raw_sql(AssertSqlSafe(create_tables())).execute(self.pool()).await?;
        Ok(())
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
}

impl Ledger for MySqlInbox {
    async fn open_shards(url: &str) -> Result<Vec<Self>, BoxError> {
        Ok(vec![Self::new(MySqlPool::connect(url).await?)])
    }

    async fn create_tables(&self) -> Result<(), BoxError> {
        raw_sql(AssertSqlSafe(create_tables())).execute(self.pool()).await?;
        Ok(())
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
}

impl Ledger for SqliteInbox {
    async fn open_shards(url: &str) -> Result<Vec<Self>, BoxError> {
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
}
