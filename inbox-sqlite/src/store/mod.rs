//! [`SqliteInbox`]: the store, its builder, begin and commit.

use std::error::Error as StdError;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::{Enqueued, Error, ErrorKind, Pending, PendingMessage, Result, Transactions, async_trait, blocking};
use rusqlite::Connection;
use rusqlite::limits::Limit;
use tokio::sync::Mutex;

use crate::files::Files;
use crate::gaps::Gaps;
use crate::hooks::Hooks;
use crate::renewals::Renewals;
use crate::table::{DEFAULT_NAME, SqliteTable};
use crate::tx::{Session, SqliteTx};
use crate::{error, log, url};

/// A store that keeps its records in a SQLite database. See the [crate's page](crate) for an example.
///
/// SQLite allows one writer at a time. All clones of a store share one connection for writing. Tasks wait for this
/// connection in the order in which they ask for it, without blocking a thread of the async runtime. Statements run on
/// the thread that calls them. If the disk is slow, commits run on a separate thread.
///
/// A store that holds the write lock most of the time leaves it to other connections every two seconds: for 125 ms, and
/// up to five times as long while they write.
///
/// A [lease](inbox_core::Lease) cannot be renewed while another process writes. If several processes share the file,
/// make leases several seconds longer than your longest transaction.
///
/// The store sets WAL mode, `synchronous = FULL` and `fullfsync`, so that a power failure cannot undo the commit of an
/// acknowledged message. Keep the file on a local disk, because WAL mode does not work on network file systems.
///
/// Requires a tokio runtime with its timer enabled.
#[derive(Debug, Clone)]
pub struct SqliteInbox {
    pub(crate) table: Arc<SqliteTable>,
    writer: Arc<Mutex<Session>>,
    /// Used to look up records while a handler runs. If the database is in memory, this is the same connection as
    /// `writer`.
    reader: Arc<Mutex<Session>>,
    pub(crate) renewals: Arc<Renewals>,
    pub(crate) files: Arc<Files>,
    busy_timeout: Duration,
}

impl SqliteInbox {
    /// Opens a database file, and creates it if it does not exist. For tests, `:memory:` opens a database in memory.
    ///
    /// Pass a path, not a URL: `sqlite:app.db` opens a file with that whole name, and logs a warning.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Unavailable`] if the file cannot be opened, [`ErrorKind::Busy`] if another process locks
    /// the file for longer than the busy timeout, and [`ErrorKind::Unsupported`] if the file system does not support
    /// WAL mode.
    pub async fn open(path: impl AsRef<Path>) -> Result<Self> {
        Self::builder().open(path).await
    }

    /// Returns a builder, which has more options.
    pub fn builder() -> Builder {
        Builder {
            table: DEFAULT_NAME.into(),
            busy_timeout: Duration::from_secs(5),
            on_connect: Box::new(|_| Ok(())),
        }
    }

    /// Waits for a connection or a lock, but no longer than the busy timeout.
    async fn wait<T>(&self, turn: impl Future<Output = T>) -> Result<T> {
        let turn = tokio::time::timeout(self.busy_timeout, turn).await;
        turn.map_err(|_| {
            let message = format!(
                "the database was busy for {:?}, because other tasks or processes are writing; keep handlers short, \
                 and do not use the inbox inside a handler",
                self.busy_timeout
            );
            Error::new(ErrorKind::Busy, message)
        })
    }

    /// Returns whether the store can read while one of its transactions is open.
    pub(crate) fn has_reader(&self) -> bool {
        !Arc::ptr_eq(&self.reader, &self.writer)
    }

    /// Begins a transaction, which takes the write lock.
    pub(crate) async fn lock(&self) -> Result<SqliteTx> {
        // On a fast disk, a transaction has no other point at which it lets other tasks run.
        tokio::task::yield_now().await;
        let begin = async { SqliteTx::begin_on(Arc::clone(&self.writer).lock_owned().await).await };
        self.wait(begin).await?
    }

    /// Runs `work` on the connection for reading. `what` completes the message "could not ..".
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        what: &'static str,
        work: impl FnOnce(&SqliteTable, &Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T> {
        let table = Arc::clone(&self.table);
        let session = self.wait(Arc::clone(&self.reader).lock_owned()).await?;
        blocking(move || work(&table, &session.connection).map_err(|error| error::of_statement(what, error))).await
    }

    /// Runs `work` in a separate transaction. `what` completes the message "could not ..".
    pub(crate) async fn write<T: Send + 'static>(
        &self,
        what: &'static str,
        work: impl FnOnce(&SqliteTable, &Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T> {
        self.write_in(self.lock().await?, what, work).await
    }

    /// Runs `work` in `tx`, and commits.
    pub(crate) async fn write_in<T: Send + 'static>(
        &self,
        tx: SqliteTx,
        what: &'static str,
        work: impl FnOnce(&SqliteTable, &Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T> {
        let table = Arc::clone(&self.table);
        let work = move || match work(&table, &tx) {
            Ok(value) => Ok((value, tx)),
            Err(error) => Err(error::of_statement(what, error)),
        };
        let (value, tx) = blocking(work).await?;
        self.commit(tx).await?;
        Ok(value)
    }
}

#[async_trait]
impl Transactions for SqliteInbox {
    async fn begin(&self) -> Result<SqliteTx> {
        let tx = self.lock().await?;
        self.renewals.open();
        Ok(tx)
    }

    async fn commit(&self, tx: SqliteTx) -> Result<()> {
        self.files.ensure_in_place()?;
        tx.commit().await
    }

    async fn rollback(&self, tx: SqliteTx) -> Result<()> {
        tx.rollback()
    }

    fn limit_statements(&self, tx: &mut SqliteTx, limit: Duration) {
        tx.limit_statements(limit);
    }

    async fn ready(&self) -> Result<()> {
        // A file system can hang.
        let files = Arc::clone(&self.files);
        blocking(move || files.ensure_in_place()).await?;
        let version = self.read("read the schema version", SqliteTable::version).await?;
        version
            .ok_or_else(|| error::not_set_up(&self.table.sql.names.table))?
            .require_current()
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        error::kind_of_cause(error)
    }

    fn is_out_of_space(&self, cause: &(dyn StdError + 'static)) -> bool {
        error::is_out_of_space(cause)
    }

    fn longest_wait(&self) -> Duration {
        self.busy_timeout
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = SqliteTx>> {
        Some(self)
    }

    async fn enqueue(&self, tx: &mut SqliteTx, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        self.table.enqueue(tx, message, delay)
    }
}

/// Builds a [`SqliteInbox`]. Call [`SqliteInbox::builder`] to get one.
///
/// ```
/// use std::time::Duration;
/// use inbox_sqlite::SqliteInbox;
///
/// # #[tokio::main] async fn main() -> inbox_core::Result<()> {
/// let store = SqliteInbox::builder()
///     .table("billing_inbox")
///     .busy_timeout(Duration::from_secs(10))
///     .on_connect(|connection| connection.pragma_update(None, "foreign_keys", true))
///     .open(":memory:")
///     .await?;
/// # let _ = store; Ok(()) }
/// ```
#[must_use]
pub struct Builder {
    pub(crate) table: String,
    busy_timeout: Duration,
    on_connect: Box<OnConnect>,
}

type OnConnect = dyn Fn(&Connection) -> rusqlite::Result<()> + Send + Sync;

impl Builder {
    /// Sets the name of the table. The default is `inbox_events`. See [`SqliteTable::new`] for valid names.
    pub fn table(mut self, name: impl Into<String>) -> Self {
        self.table = name.into();
        self
    }

    /// Sets how long to wait for other transactions, in this process or in others. After that, a call fails with
    /// [`ErrorKind::Busy`]. The default is 5 seconds.
    ///
    /// A busy store pauses for other connections for at most a quarter of this time, and not at all if it is below 500 ms.
    pub fn busy_timeout(mut self, timeout: Duration) -> Self {
        self.busy_timeout = timeout;
        self
    }

    /// Calls `run` on each new connection before the store uses it. Use this to set `PRAGMA foreign_keys`, to add
    /// functions, or to set an encryption key.
    ///
    /// `ATTACH` fails on the store's connections, because SQLite does not commit several files together. After a crash,
    /// a message's record could exist without the effects.
    pub fn on_connect(mut self, run: impl Fn(&Connection) -> rusqlite::Result<()> + Send + Sync + 'static) -> Self {
        self.on_connect = Box::new(run);
        self
    }

    /// Opens the database. See [`SqliteInbox::open`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`SqliteInbox::open`], and [`ErrorKind::InvalidInput`] if the table's name is
    /// invalid.
    pub async fn open(self, path: impl AsRef<Path>) -> Result<SqliteInbox> {
        let path = path.as_ref().to_owned();
        url::warn_of(&path);
        blocking(move || {
            let table = SqliteTable::new(self.table.clone())?;
            let hooks = Hooks::default();
            let writer = self.connect(&path, &hooks)?;
            let reader = if Files::of(&writer).is_in_memory() {
                None
            } else {
                Some(self.connect(&path, &Hooks::default())?)
            };
            Ok(self.build(table, writer, hooks, reader))
        })
        .await
    }

    /// Creates the store. Without a `reader`, it reads on the connection for writing.
    pub(crate) fn build(
        &self,
        table: SqliteTable,
        writer: Connection,
        hooks: Hooks,
        reader: Option<Connection>,
    ) -> SqliteInbox {
        let files = Arc::new(Files::of(&writer));
        let renewals = Arc::new(Renewals::new(table.sql.pending.renew.clone()));
        let session = |connection, hooks| {
            let gaps = if files.is_in_memory() {
                Gaps::default()
            } else {
                Gaps::within(self.busy_timeout)
            };
            Arc::new(Mutex::new(Session::new(connection, hooks, Arc::clone(&renewals), gaps)))
        };
        let writer = session(writer, hooks);
        SqliteInbox {
            table: Arc::new(table),
            reader: reader.map_or_else(|| Arc::clone(&writer), |reader| session(reader, Hooks::default())),
            writer,
            renewals,
            files,
            busy_timeout: self.busy_timeout,
        }
    }

    fn connect(&self, path: &Path, hooks: &Hooks) -> Result<Connection> {
        let what = format!("open the database {}", path.display());
        let mut connection = Connection::open(path).map_err(|error| error::of_statement(&what, error))?;
        let _ = connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0);
        connection.set_prepared_statement_cache_capacity(64); // also for the handlers' statements
        hooks.watch_deadline(&mut connection); // first, so that the application's own progress handler stays
        (self.on_connect)(&connection)
            .map_err(|error| Error::new(ErrorKind::Store, format!("on_connect failed: {error}")).with_source(error))?;
        self.make_durable(connection, &what)
    }

    /// Sets what a commit needs to survive a power failure. `what` completes the message "could not ..".
    pub(crate) fn make_durable(&self, connection: Connection, what: &str) -> Result<Connection> {
        let configure = || {
            // Without `fullfsync`, macOS leaves commits in the disk's cache. Other systems ignore it.
            connection.execute_batch("PRAGMA synchronous = FULL; PRAGMA fullfsync = ON")?;
            let mode = self.set_wal_mode(&connection)?;
            connection.execute_batch("PRAGMA schema_version")?; // the first read creates the write-ahead log
            log::set_sizes(&connection)?;
            Ok(mode)
        };
        let mode = configure().map_err(|error| error::of_statement(what, error))?;
        if !matches!(mode.as_str(), "wal" | "memory") {
            let message = format!(
                "could not {what}: SQLite is using journal mode {mode} instead of WAL; if the database is on a network \
                 file system, move it to a local disk"
            );
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        Ok(connection)
    }

    /// Sets WAL mode, and returns the resulting journal mode. Waits for locks itself, because SQLite does not do this
    /// here.
    fn set_wal_mode(&self, connection: &Connection) -> rusqlite::Result<String> {
        let start = Instant::now();
        loop {
            match connection.query_row("PRAGMA journal_mode = wal", [], |row| row.get(0)) {
                Err(error) if error::kind_of(&error) == ErrorKind::Busy && start.elapsed() < self.busy_timeout => {
                    std::thread::sleep(Duration::from_millis(5));
                }
                mode => return mode,
            }
        }
    }
}

impl Default for Builder {
    fn default() -> Self {
        SqliteInbox::builder()
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("table", &self.table)
            .field("busy_timeout", &self.busy_timeout)
            .finish_non_exhaustive()
    }
}
