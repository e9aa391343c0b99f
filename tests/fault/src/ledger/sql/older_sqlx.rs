//! Effects in PostgreSQL, through sqlx 0.8.

use inbox::BoxError;
use inbox::postgres::{PostgresInbox, PostgresTx};
use sqlx_core_0_8::executor::Executor;
use sqlx_core_0_8::query_as::query_as;
use sqlx_postgres_0_8::{PgConnectOptions, PgPool, PgPoolOptions};

use super::{ROLES, SET_ROLE, age_records, append, create_tables, effects, increment, is_strict};
use crate::early_end::{Statement, Tolerance};
use crate::ledger::{Ledger, Settings};
use crate::workload::{Effect, Event, Group};

async fn run(executor: impl Executor<'_>, statements: String) -> Result<(), BoxError> {
    executor.execute(statements.as_str()).await?;
    Ok(())
}

/// Like [`run`], but without its generic executor, with which the compiler cannot prove that the future is `Send`.
async fn run_in(tx: &mut PostgresTx<PgPool>, statements: String) -> Result<(), BoxError> {
    (**tx).execute(statements.as_str()).await?;
    Ok(())
}

impl Ledger for PostgresInbox<PgPool> {
    async fn open_shards(url: &str, settings: Option<Settings>) -> Result<Vec<Self>, BoxError> {
        let Some(settings) = settings else {
            return Ok(vec![Self::new(PgPool::connect(url).await?)]);
        };
        let (mut pool, is_strict) = (PgPoolOptions::new(), is_strict(settings));
        if is_strict {
            pool = pool.after_connect(|conn, _| Box::pin(async { conn.execute(SET_ROLE).await.map(drop) }));
        }
        let login = url.parse::<PgConnectOptions>()?.username("service");
        let builder = Self::builder(pool.connect_with(login).await?).reset_between_handlers("");
        Ok(vec![builder.strict_transactions(is_strict).build()?])
    }

    async fn create_tables(&self) -> Result<(), BoxError> {
        run(self.pool(), format!("{}; {ROLES}", create_tables())).await
    }

    async fn increment(tx: &mut PostgresTx<PgPool>, counter: u16) -> Result<(), BoxError> {
        run_in(tx, increment(counter)).await
    }

    async fn append(tx: &mut PostgresTx<PgPool>, group: Group, event: Event) -> Result<(), BoxError> {
        run_in(tx, append(group, event)).await
    }

    async fn effects(&self, group: Group) -> Result<Vec<Effect>, BoxError> {
        Ok(query_as(&effects(group)).fetch_all(self.pool()).await?)
    }

    async fn age_records(&self, group: Group) -> Result<(), BoxError> {
        run(self.pool(), age_records(group, "INTERVAL '1 day'")).await
    }

    fn tolerance(settings: Settings) -> Option<Tolerance> {
        <PostgresInbox as Ledger>::tolerance(settings)
    }

    async fn end_early(tx: &mut PostgresTx<PgPool>, statement: Statement) -> Result<(), BoxError> {
        run_in(tx, format!("{SET_ROLE}; {}", statement.sql())).await
    }
}
