//! Databases that run the page's scripts with the page's commands.

use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;

use inbox::postgres::{PostgresInbox, sqlx};
use inbox::sqlite::SqliteInbox;
use inbox::{Inbox, Pending, Transactions, Upkeep};
use tempfile::TempDir;
use tokio::process::Command;

static PAGE: LazyLock<String> = LazyLock::new(|| {
    std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/src/changing.md")).unwrap()
});

pub(crate) trait Store: Transactions + Upkeep + Pending {
    /// The resolution of the store's timestamps.
    const RESOLUTION: Duration;
}

impl Store for SqliteInbox {
    const RESOLUTION: Duration = Duration::from_millis(1);
}

impl Store for PostgresInbox {
    const RESOLUTION: Duration = Duration::from_micros(1);
}

pub(crate) trait Database {
    type Store: Store;

    /// Counts tables, indexes and the like.
    const COUNT_OBJECTS: &str;

    async fn connect(&self, table: &str) -> Self::Store;

    /// Returns the output of the database's client, or its errors.
    async fn execute(&self, sql: &str) -> Result<String, String>;

    async fn open(&self, table: &str, group: &str) -> Inbox<Self::Store> {
        let inbox = Inbox::new(self.connect(table).await, group).unwrap();
        inbox.setup().await.unwrap();
        inbox
    }

    /// Runs a script from `docs/src/changing`. The page must link to it.
    async fn run(&self, file: &str) -> Result<String, String> {
        assert!(PAGE.contains(&format!("](changing/{file})")), "no link to {file}");
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/src/changing");
        let script = std::fs::read_to_string(format!("{folder}/{file}")).unwrap();
        self.execute(&script).await
    }

    async fn count_objects(&self) -> String {
        self.execute(Self::COUNT_OBJECTS).await.unwrap()
    }
}

pub(crate) struct Sqlite {
    folder: Rc<TempDir>,
}

impl Sqlite {
    pub(crate) fn new() -> Self {
        let folder = Rc::new(TempDir::new().unwrap());
        Self { folder }
    }
}

impl Database for Sqlite {
    type Store = SqliteInbox;

    const COUNT_OBJECTS: &str = "SELECT count(*) FROM sqlite_schema;";

    async fn connect(&self, table: &str) -> SqliteInbox {
        let path = self.folder.path().join("billing.db");
        SqliteInbox::builder().table(table).open(path).await.unwrap()
    }

    async fn execute(&self, sql: &str) -> Result<String, String> {
        // Unlike a stopped service, the test keeps its connections, and one may still be ending a transaction.
        output(&mut client("sqlite3 ", &self.folder, &format!(".timeout 60000\n{sql}"))).await
    }
}

pub(crate) struct Postgres {
    server: inbox_test_servers::Postgres,
    folder: Rc<TempDir>,
}

impl Postgres {
    pub(crate) fn new() -> Self {
        Self::beside(&Sqlite::new())
    }

    /// Runs its scripts in the same folder.
    pub(crate) fn beside(sqlite: &Sqlite) -> Self {
        Self {
            server: inbox_test_servers::Postgres::start(),
            folder: Rc::clone(&sqlite.folder),
        }
    }
}

impl Database for Postgres {
    type Store = PostgresInbox;

    const COUNT_OBJECTS: &str = "SELECT count(*) FROM pg_class WHERE relnamespace = 'public'::regnamespace;";

    async fn connect(&self, table: &str) -> PostgresInbox {
        let pool = sqlx::PgPool::connect(&self.server.url()).await.unwrap();
        PostgresInbox::builder(pool).table(table).build().unwrap()
    }

    async fn execute(&self, sql: &str) -> Result<String, String> {
        output(client("psql ", &self.folder, sql).env("DATABASE_URL", self.server.url())).await
    }
}

/// Saves a script, and returns the page's command that runs it with this program.
fn client(program: &str, folder: &TempDir, sql: &str) -> Command {
    std::fs::write(folder.path().join("script.sql"), sql).unwrap();
    let line = PAGE.lines().find(|line| line.starts_with(program)).unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", line]).current_dir(folder);
    shell
}

async fn output(client: &mut Command) -> Result<String, String> {
    let output = client.output().await.unwrap();
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}
