//! Runs the laws about claims and records, with each transaction begun and ended by sqlx.

use std::time::Duration;

use inbox::sqlite::SqliteInbox;
use inbox::{
    Claim, ClaimIn, ConsumerGroup, Delivery, Error, ErrorKind, InboxStore, Key, Purge, Purged, Record, Result,
    Transactions, Upkeep, async_trait,
};
use inbox_conformance::{Fixture, Law, Options, Outcome, run_with};
use sqlx_sqlite::SqlitePool;

use crate::{Database, Tx, open_pool, write_effect};

struct Application {
    store: SqliteInbox,
    pool: SqlitePool,
    begin: &'static str,
}

fn failed(error: sqlx::Error) -> Error {
    Error::new(ErrorKind::Store, "the application's statement has failed").with_source(error)
}

#[async_trait]
impl InboxStore for Application {
    type Tx = Tx;

    async fn try_claim(&self, tx: &mut Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        self.store.claim_in(tx, group, delivery).await
    }

    async fn try_claim_batch(&self, tx: &mut Tx, group: &ConsumerGroup, batch: &[Delivery]) -> Result<Vec<Claim>> {
        self.store.claim_batch_in(tx, group, batch).await
    }
}

#[async_trait]
impl Transactions for Application {
    async fn begin(&self) -> Result<Tx> {
        self.pool.begin_with(self.begin).await.map_err(failed)
    }

    async fn commit(&self, tx: Tx) -> Result<()> {
        tx.commit().await.map_err(failed)
    }

    async fn rollback(&self, tx: Tx) -> Result<()> {
        tx.rollback().await.map_err(failed)
    }
}

#[async_trait]
impl Upkeep for Application {
    async fn setup(&self) -> Result<()> {
        self.store.setup().await
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        self.store.find(key).await
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        self.store.forget(key).await
    }

    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        self.store.purge(purge).await
    }
}

struct Place {
    database: Database,
    begin: &'static str,
}

#[async_trait]
impl Fixture for Place {
    type Store = Application;

    async fn connect(&self) -> Result<Application> {
        Ok(Application {
            store: SqliteInbox::open(&self.database.path).await?,
            pool: open_pool(&self.database.path),
            begin: self.begin,
        })
    }

    async fn write_effect(&self, _store: &Application, tx: &mut Tx, name: &str) -> Result<()> {
        write_effect(tx, name).await.map_err(failed)
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        Ok(self.database.effects(name).await)
    }

    fn cannot(&self, law: Law) -> Option<String> {
        let reason = match law {
            Law::Network => "SQLite is embedded",
            Law::EarlyEnd => "the application ends its own transactions",
            _ => return None,
        };
        Some(reason.into())
    }

    fn isolation_levels(&self) -> Vec<String> {
        vec!["SERIALIZABLE".into()]
    }

    /// Makes the records older, because the application's connections use the real clock.
    async fn advance_clock(&self, _store: &Application, by: Duration) -> Result<()> {
        let milliseconds = i64::try_from(by.as_millis()).unwrap();
        let shift = sqlx::query("UPDATE inbox_events SET processed_at = processed_at - ?1").bind(milliseconds);
        shift.execute(&self.database.pool).await.map(drop).map_err(failed)
    }
}

/// Unlike the suite's strict macro, this also fails if a law does not apply.
macro_rules! laws {
    ($($name:ident)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            passes(Law::named(stringify!($name)).unwrap()).await;
        }
    )*};
}

async fn passes(law: Law) {
    for begin in ["BEGIN DEFERRED", "BEGIN IMMEDIATE"] {
        let place = async || Place {
            database: Database::new().await,
            begin,
        };
        let report = run_with(&Options::from_environment().only([law]), place).await;
        let has_passed = matches!(report.outcome(law), Some(Outcome::Passed));
        assert!(has_passed && report.is_verified(), "{begin}: {report}");
    }
}

laws!(first rollback together once handover usable same_transaction groups batches purge isolation setup fingerprint time);
