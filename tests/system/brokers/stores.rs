//! Empty stores for `billing`. Those whose servers are slow to start share one, with a database each.

use inbox::postgres::sqlx::{AssertSqlSafe, Connection, Executor, PgConnection};
use inbox_test_servers::{Redis, postgres_url, unique_name};

use crate::program::Store;

pub(super) struct Database {
    pub(super) url: String,
    /// A file or server that nobody else uses.
    _private: Option<Store>,
}

impl Database {
    pub(super) async fn one_of_each() -> Vec<Self> {
        vec![
            Self::private(Store::sqlite()),
            Self::private(Store::Redis(Redis::start(&Redis::DURABLE))),
            Self::create::<PgConnection>(&postgres_url()).await,
            #[cfg(feature = "mysql")]
            Self::create::<inbox::mysql::sqlx::MySqlConnection>(&inbox_test_servers::mysql_url()).await,
        ]
    }

    fn private(store: Store) -> Self {
        Self {
            url: store.url(),
            _private: Some(store),
        }
    }

    async fn create<C: Connection>(server: &str) -> Self
    where
        for<'c> &'c mut C: Executor<'c>,
    {
        let (name, mut connection) = (unique_name(), C::connect(server).await.unwrap());
        let statement = AssertSqlSafe(format!("CREATE DATABASE {name}"));
        connection.execute(statement).await.unwrap();
        let (address, options) = server.split_at(server.find('?').unwrap_or(server.len()));
        Self {
            url: format!("{}/{name}{options}", address.rsplit_once('/').unwrap().0),
            _private: None,
        }
    }

    /// Returns the scheme of the URL.
    pub(super) fn kind(&self) -> &str {
        self.url.split(':').next().unwrap()
    }
}
