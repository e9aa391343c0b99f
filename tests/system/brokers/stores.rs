//! Empty stores for `billing`, and their backups. Those whose servers are slow to start share one, with a database
//! each.

use std::path::PathBuf;
use std::thread;

use inbox::postgres::PostgresInbox;
use inbox::postgres::sqlx::{AssertSqlSafe, Connection, Executor, PgConnection, PgPool};
use inbox::sqlite::SqliteInbox;
use inbox::{Checkpoints, ConsumerGroup};
use inbox_system_tests::program::Store;
use inbox_test_servers::{Backup, Redis, postgres_url, unique_name};
use tokio::runtime::Handle;

/// Runs a test with each store at the same time.
pub(super) async fn on_each_store(test: impl Fn(&mut Database, &Handle) + Sync) {
    let (mut databases, runtime) = (Database::one_of_each().await, Handle::current());
    thread::scope(|scope| {
        for database in &mut databases {
            // A panic shows the name of its thread.
            let row = thread::Builder::new().name(database.kind().into());
            row.spawn_scoped(scope, || test(database, &runtime)).unwrap();
        }
    });
}

pub(super) struct Database {
    pub(super) url: String,
    /// A file or server that nobody else uses.
    private: Option<Store>,
    /// The URL of a copy.
    backup: Option<String>,
}

impl Database {
    async fn one_of_each() -> Vec<Self> {
        let stores = [Store::sqlite(), Store::Redis(Redis::start(&Redis::DURABLE))];
        let private = stores.map(|store| (store.url(), Some(store)));
        let shared = [
            create::<PgConnection>(&postgres_url(), "").await,
            #[cfg(feature = "mysql")]
            create::<inbox::mysql::sqlx::MySqlConnection>(&inbox_test_servers::mysql_url(), "").await,
        ];
        let all = private.into_iter().chain(shared.map(|url| (url, None)));
        all.map(|(url, private)| Self {
            url,
            private,
            backup: None,
        })
        .collect()
    }

    /// Returns the scheme of the URL.
    pub(super) fn kind(&self) -> &str {
        self.url.split(':').next().unwrap()
    }

    /// Returns the value of `--shards`.
    pub(super) fn shards(&self) -> &'static str {
        if self.kind() == "redis" { "3" } else { "1" }
    }

    /// No program may be using the database.
    pub(super) async fn back_up(&mut self) {
        self.backup = match &mut self.private {
            Some(Store::Redis(server)) => {
                server.back_up();
                None
            }
            Some(_) => Some(copy_sqlite(&self.url)),
            #[cfg(feature = "mysql")]
            None if !self.url.starts_with("postgres") => Some(copy_mysql(&self.url).await),
            None => {
                let template = format!("TEMPLATE {}", split(&self.url).1);
                Some(create::<PgConnection>(&postgres_url(), &template).await)
            }
        };
    }

    /// A shared server keeps running, as if a dump were restored into it.
    pub(super) fn restore(&mut self) {
        match &mut self.private {
            Some(Store::Redis(server)) => server.restore(),
            _ => self.url = self.backup.take().unwrap(),
        }
    }

    /// Like [`restore`](Self::restore), but keeps the newer checkpoints of a group. Only for SQL stores.
    pub(super) async fn restore_without_checkpoints(&mut self, group: &ConsumerGroup) {
        let newer = checkpoints_at(&self.url)
            .await
            .read_checkpoints(group, "")
            .await
            .unwrap();
        self.restore();
        let restored = checkpoints_at(&self.url).await;
        let older = restored.read_checkpoints(group, "").await.unwrap();
        for (name, text) in newer
            .rows
            .iter()
            .filter(|(name, text)| older.rows.get(*name) != Some(text))
        {
            assert!(
                restored
                    .swap_checkpoint(group, older.swap(name, Some(text)))
                    .await
                    .unwrap()
            );
        }
    }

    /// Does nothing on the stores whose records are purged instead.
    pub(super) fn let_records_expire(&self) {
        if let Some(Store::Redis(server)) = &self.private {
            let records = server.run("KEYS *:inbox:????????-????-????-????-????????????:*");
            let seal = inbox::for_consumers::CheckpointTable::seal_id().to_string();
            let records: Vec<&str> = records.lines().filter(|key| !key.contains(&seal)).collect();
            server.run(&format!("DEL {}", records.join(" ")));
        }
    }
}

async fn checkpoints_at(url: &str) -> Box<dyn Checkpoints> {
    match url.split_once(':').unwrap() {
        ("sqlite", path) => Box::new(SqliteInbox::open(path).await.unwrap()),
        #[cfg(feature = "mysql")]
        ("mysql", _) => Box::new(inbox::mysql::MySqlInbox::new(
            inbox::mysql::sqlx::MySqlPool::connect(url).await.unwrap(),
        )),
        _ => Box::new(PostgresInbox::new(PgPool::connect(url).await.unwrap())),
    }
}

/// Returns the server, the database and the options of a URL.
fn split(url: &str) -> (&str, &str, &str) {
    let (address, options) = url.split_at(url.find('?').unwrap_or(url.len()));
    let (server, database) = address.rsplit_once('/').unwrap();
    (server, database, options)
}

/// Creates another database on the server of `url`, and returns its URL.
async fn create<C: Connection>(url: &str, clauses: &str) -> String
where
    for<'c> &'c mut C: Executor<'c>,
{
    let (name, mut connection) = (unique_name(), C::connect(url).await.unwrap());
    let statement = AssertSqlSafe(format!("CREATE DATABASE {name} {clauses}"));
    connection.execute(statement).await.unwrap();
    let (server, _, options) = split(url);
    format!("{server}/{name}{options}")
}

fn copy_sqlite(url: &str) -> String {
    let file = PathBuf::from(url.strip_prefix("sqlite:").unwrap());
    let copy = file.with_extension("backup").display().to_string();
    let connection = inbox::sqlite::rusqlite::Connection::open(file).unwrap();
    connection.execute("VACUUM INTO ?1", [&copy]).unwrap();
    format!("sqlite:{copy}")
}

#[cfg(feature = "mysql")]
async fn copy_mysql(url: &str) -> String {
    use inbox::mysql::sqlx::{MySqlConnection, query_scalar};

    let copy = create::<MySqlConnection>(url, "").await;
    let (to, mut connection) = (split(&copy).1, MySqlConnection::connect(url).await.unwrap());
    let names = "SELECT CAST(table_name AS CHAR) FROM information_schema.tables WHERE table_schema = DATABASE()";
    let tables: Vec<String> = query_scalar(names).fetch_all(&mut connection).await.unwrap();
    for table in tables {
        let statements =
            format!("CREATE TABLE {to}.{table} LIKE {table}; INSERT INTO {to}.{table} SELECT * FROM {table}");
        connection.execute(AssertSqlSafe(statements)).await.unwrap();
    }
    copy
}
