//! Claims in the application's own transactions of sqlx on SQLite.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod laws;
mod mistakes;
mod processes;
mod sharing;
mod transactions;

use std::path::{Path, PathBuf};
use std::time::Duration;

use inbox::sqlite::SqliteInbox;
use inbox::{Inbox, MessageId};
use sqlx::Executor;
use sqlx_sqlite::{SqliteConnectOptions, SqliteConnection, SqlitePool, SqliteTransaction};
use tempfile::TempDir;

const PATIENCE: Duration = Duration::from_secs(120);
const WRITE_EFFECT: &str = "INSERT INTO effects VALUES (?1)";

type Tx = SqliteTransaction<'static>;

/// A new file with a table for effects.
struct Database {
    path: PathBuf,
    pool: SqlitePool,
    _folder: TempDir,
}

impl Database {
    async fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("test.db");
        let pool = open_pool(&path);
        pool.execute("CREATE TABLE effects (name TEXT NOT NULL)").await.unwrap();
        Self {
            path,
            pool,
            _folder: folder,
        }
    }

    async fn with_inbox() -> (Self, Inbox<SqliteInbox>) {
        let database = Self::new().await;
        let inbox = open_inbox(&database.path).await;
        inbox.setup().await.unwrap();
        (database, inbox)
    }

    async fn begin(&self) -> Tx {
        self.pool.begin().await.unwrap()
    }

    async fn effects(&self, name: &str) -> u64 {
        let count = sqlx::query_scalar("SELECT count(*) FROM effects WHERE name = ?1");
        count.bind(name).fetch_one(&self.pool).await.unwrap()
    }
}

fn open_pool(path: &Path) -> SqlitePool {
    let options = SqliteConnectOptions::new().filename(path).create_if_missing(true);
    SqlitePool::connect_lazy_with(options.busy_timeout(PATIENCE))
}

async fn open_inbox(path: &Path) -> Inbox<SqliteInbox> {
    let store = SqliteInbox::builder().busy_timeout(PATIENCE).open(path);
    Inbox::new(store.await.unwrap(), "billing").unwrap()
}

async fn write_effect(tx: &mut SqliteConnection, name: &str) -> sqlx::Result<()> {
    sqlx::query(WRITE_EFFECT).bind(name).execute(tx).await.map(drop)
}

fn id(name: &str) -> MessageId {
    MessageId::new(name).unwrap()
}
