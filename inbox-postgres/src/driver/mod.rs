//! The traits that connect the store to a database driver.
//!
//! This crate implements the traits for the drivers listed in the [crate documentation](crate). For another driver,
//! implement [`Pool`] for its connection pool and [`Connection`] for its pooled connections. You can then pass the pool
//! to [`PostgresInbox::new`](crate::PostgresInbox::new). To claim messages in transactions that your application
//! begins, implement [`Connection`] and [`Transaction`] for the driver's transaction type.

/// Implements [`Connection`] for wrapper types by delegating to the inner connection. The calling module must define
/// the functions `cause` and `is_stale`, which classify errors.
#[allow(unused_macros, reason = "an application may bring its own driver")]
macro_rules! forward {
    ($($type:ty: |$outer:ident| $inner:expr),* $(,)?) => {$(
        impl Connection for $type {
            async fn query(&mut self, query: Query<'_>) -> Result<Vec<Row>, BoxError> {
                let $outer = self;
                Connection::query($inner, query).await
            }

            async fn execute(&mut self, query: Query<'_>) -> Result<u64, BoxError> {
                let $outer = self;
                Connection::execute($inner, query).await
            }

            async fn run(&mut self, statements: &str) -> Result<(), BoxError> {
                let $outer = self;
                Connection::run($inner, statements).await
            }

            fn cause(error: &(dyn StdError + 'static)) -> Option<Cause> {
                cause(error)
            }

            fn is_stale(error: &(dyn StdError + 'static)) -> bool {
                is_stale(error)
            }
        }
    )*};
}

#[cfg(any(feature = "diesel-async", feature = "diesel-async-0_8"))]
mod diesel_async;
#[cfg(feature = "sea-orm")]
mod sea_orm;
#[cfg(any(feature = "sqlx", feature = "sqlx-0_8"))]
mod sqlx;
#[cfg(feature = "tokio-postgres")]
mod tokio_postgres;

use std::borrow::Cow;
use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

use inbox_core::uuid::Uuid;
use inbox_core::{BoxError, Error, ErrorKind, Result, async_trait};

/// A pool of connections to PostgreSQL. Clones must be cheap and share the connections.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a connection pool that `PostgresInbox` can use",
    note = "pass the connection pool of your database driver, and enable the feature for the driver's version",
    note = "if you already do, there may be two versions of the driver: run `cargo tree --duplicates`",
    note = "for a driver without a feature, see \"Other drivers\" in the guide (docs/src/other-drivers.md)"
)]
pub trait Pool: Clone + Send + Sync + 'static {
    /// A connection from the pool, which returns to the pool when it is dropped. Handlers get the type that it
    /// dereferences to.
    type Connection: Connection + 'static;

    /// Whether [`close`](Self::close) guarantees that the connection never returns to the pool. [Strict
    /// transactions](crate::Builder::strict_transactions) require this.
    const ALWAYS_CLOSES: bool = true;

    /// Whether polling the future of [`Connection::run`] once queues its statements ahead of all later ones, even if
    /// the future is then dropped. The store then [resets settings](crate::Builder::reset_between_handlers) without
    /// waiting for the response.
    const PIPELINES: bool = false;

    /// Whether a connection's buffers stay as large as its largest request or row until the connection is closed.
    #[doc(hidden)]
    const KEEPS_BUFFERS: bool = false;

    /// Waits for a free connection.
    fn acquire(&self) -> impl Future<Output = Result<Self::Connection, BoxError>> + Send;

    /// Returns the pool's maximum number of connections. The default implementation returns `None`, meaning unknown.
    fn connection_limit(&self) -> Option<usize> {
        None
    }

    /// Returns an address that identifies this pool. It must point to something that all clones share and that lives as
    /// long as they do.
    ///
    /// Stores whose pools have the same address share the connections that they open outside the pool.
    ///
    /// The default implementation returns `None`, in which case each store opens its own connections.
    fn shared_address(&self) -> Option<usize> {
        None
    }

    /// Returns whether the application has closed the pool. The store then closes the connection on which it sends
    /// notifications. The default implementation returns `false`.
    fn has_closed(&self) -> bool {
        false
    }

    /// Returns whether a connection may run `COMMIT; BEGIN` instead of returning to the pool. Return `true` only if the
    /// driver tolerates that and no other task is waiting for a connection.
    #[doc(hidden)]
    fn allows_chain(&self) -> bool {
        false
    }

    /// Returns whether the driver discards SQLSTATE codes, so that [`Connection::cause`] has to infer them from error
    /// messages.
    #[doc(hidden)]
    fn infers_codes() -> bool {
        false
    }

    /// Begins a transaction, and runs the statements in `setup` inside it.
    ///
    /// Override this method if the driver must know about the transaction.
    fn begin(conn: &mut Self::Connection, setup: &str) -> impl Future<Output = Result<(), BoxError>> + Send {
        async move { conn.run(&format!("BEGIN; {setup}")).await }
    }

    /// Begins a transaction like [`begin`](Self::begin), runs `query` in the same round trip, and returns the query's
    /// row, if any. All columns have type `bigint`.
    ///
    /// Override this method if the driver can return rows from a multi-statement query. The default implementation only
    /// begins the transaction, and returns `None`.
    fn begin_with_query(
        conn: &mut Self::Connection,
        setup: &str,
        query: &str,
    ) -> impl Future<Output = Result<Option<Row>, BoxError>> + Send {
        let _ = query;
        async move { Self::begin(conn, setup).await.map(|()| None) }
    }

    /// Opens a connection that has the pool's options but doesn't count toward its size limit.
    ///
    /// The store uses this connection to renew leases and cancel statements while handlers occupy the pool.
    /// [`Connection::cause`] for the pooled connection type must also recognize this connection's errors.
    ///
    /// The default implementation returns `None`. The store then waits for a pooled connection instead, and doesn't use
    /// [notifications](crate::Builder::wakeups).
    fn open_spare(&self) -> impl Future<Output = Result<Option<SpareConnection>, BoxError>> + Send {
        async { Ok(None) }
    }

    /// Like [`open_spare`](Self::open_spare), but opens a connection that receives notifications.
    ///
    /// The default implementation returns `None`, and consumers then find new messages only by polling.
    fn open_listener(&self) -> impl Future<Output = Result<Option<Box<dyn Listener>>, BoxError>> + Send {
        async { Ok(None) }
    }

    /// Ends the transaction by running `statements`, the last of which is `COMMIT` or `ROLLBACK`.
    ///
    /// After an error, or if the future is dropped, the store calls [`close`](Self::close).
    fn end(conn: &mut Self::Connection, statements: &str) -> impl Future<Output = Result<(), BoxError>> + Send {
        conn.run(statements)
    }

    /// Closes a connection whose state is unknown, so that it does not return to the pool. The server then rolls back
    /// the open transaction.
    fn close(conn: Self::Connection);
}

/// A connection on which the store runs its statements.
pub trait Connection: Send {
    /// Runs a statement in one round trip, and returns its rows.
    fn query(&mut self, query: Query<'_>) -> impl Future<Output = Result<Vec<Row>, BoxError>> + Send;

    /// Runs a statement that returns no rows in one round trip, and returns the number of rows that it changed.
    fn execute(&mut self, query: Query<'_>) -> impl Future<Output = Result<u64, BoxError>> + Send;

    /// Runs several statements, which are separated by semicolons, in one round trip. They have no arguments, and their
    /// rows are ignored.
    fn run(&mut self, statements: &str) -> impl Future<Output = Result<(), BoxError>> + Send;

    /// Returns the cause of an error from this driver, or `None` if the error is not from this driver.
    ///
    /// Also recognize the errors that the driver's error type returns as its [source](StdError::source). If a handler
    /// wraps a driver error with `#[error(transparent)]`, the store can't see the driver error itself, only its source.
    fn cause(error: &(dyn StdError + 'static)) -> Option<Cause>;

    /// Returns whether a driver error means that a migration has changed a prepared statement's result columns.
    ///
    /// This error has SQLSTATE `0A000` and the routine name `RevalidateCachedQuery`. The store closes the connection
    /// and the transaction is retried. The failure doesn't count toward the message's attempt limit.
    ///
    /// Like [`cause`](Self::cause), this must recognize both the driver's error type and its source. The default
    /// implementation returns `false`.
    fn is_stale(error: &(dyn StdError + 'static)) -> bool {
        let _ = error;
        false
    }
}

/// Returns whether a server error reports a stale prepared statement. The routine name is needed because `0A000` is
/// also the code for any unsupported feature.
#[allow(dead_code, reason = "not every driver reports routines")]
fn means_stale_statement(code: &str, routine: Option<&str>) -> bool {
    code == "0A000" && routine == Some("RevalidateCachedQuery")
}

/// A transaction that the application began through its driver. The inbox can claim messages in it.
///
/// Never implement this trait for a plain connection. Its claims would be committed before the messages are processed,
/// and if processing then failed, the messages would be lost.
#[diagnostic::on_unimplemented(
    message = "messages cannot be claimed in `{Self}`, because it is not a transaction",
    note = "begin a transaction with your database driver, and enable the feature for the driver's version",
    note = "if you already do, there may be two versions of the driver: run `cargo tree --duplicates`",
    note = "for a driver without a feature, see \"Other drivers\" in the guide (docs/src/other-drivers.md)"
)]
pub trait Transaction: Connection {
    /// Whether polling the future of [`run`](Connection::run) once is enough to get its statements sent. This must hold
    /// even if earlier statements are still awaiting a response, and even if the future is then dropped.
    ///
    /// If the application cancels an enqueue halfway, the store must make the transaction's commit fail. With `true`,
    /// the store sends a statement for that purpose when the enqueue is dropped. With `false`, the default, it has to
    /// set this up in advance, which takes two extra round trips per enqueue.
    const QUEUES_STATEMENTS: bool = false;

    /// Returns whether `sql` is already prepared on this connection. If so, the driver sends the whole query when its
    /// future is first polled, so a cancellation can't interrupt it halfway. This method must not contact the server.
    #[doc(hidden)]
    fn has_prepared(&mut self, _sql: &str) -> bool {
        false
    }
}

/// A connection outside the pool, returned by [`Pool::open_spare`].
pub struct SpareConnection(Box<dyn AnyConnection>);

impl SpareConnection {
    /// Wraps a connection. It must not be in a transaction, and must close when dropped.
    pub fn new(conn: impl Connection + 'static) -> Self {
        Self(Box::new(conn))
    }

    pub(crate) async fn run(&mut self, statements: &str) -> Result<(), BoxError> {
        self.0.run_boxed(statements).await
    }

    pub(crate) async fn query(&mut self, query: Query<'_>) -> Result<Vec<Row>, BoxError> {
        self.0.query_boxed(query).await
    }
}

impl fmt::Debug for SpareConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpareConnection").finish_non_exhaustive()
    }
}

/// A dyn-compatible subset of [`Connection`], which can't be used as a trait object itself.
#[async_trait]
trait AnyConnection: Send {
    async fn run_boxed(&mut self, statements: &str) -> Result<(), BoxError>;

    async fn query_boxed(&mut self, query: Query<'_>) -> Result<Vec<Row>, BoxError>;
}

#[async_trait]
impl<C: Connection> AnyConnection for C {
    async fn run_boxed(&mut self, statements: &str) -> Result<(), BoxError> {
        self.run(statements).await
    }

    async fn query_boxed(&mut self, query: Query<'_>) -> Result<Vec<Row>, BoxError> {
        self.query(query).await
    }
}

/// A connection outside the pool that receives notifications, returned by [`Pool::open_listener`]. It must close when
/// dropped, and must not reconnect automatically.
#[async_trait]
pub trait Listener: Send {
    /// Runs a statement, such as `LISTEN`. Notifications that arrive in the meantime must be buffered.
    ///
    /// # Errors
    ///
    /// Implementations return the driver's errors.
    async fn run(&mut self, statement: &str) -> Result<(), BoxError>;

    /// Waits for the next notification, and returns its payload, or `None` if the connection is lost. Dropping the future
    /// must not lose a notification.
    ///
    /// # Errors
    ///
    /// Implementations return the driver's errors.
    async fn next_payload(&mut self) -> Result<Option<String>, BoxError>;
}

/// Opens a [`Listener`] on behalf of a pool that can't open one itself.
#[async_trait]
pub(crate) trait OpenListener: Send + Sync {
    async fn open(&self) -> Result<Box<dyn Listener>, BoxError>;
}

/// An SQL statement with its arguments.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Query<'a> {
    /// The statement, with the placeholders `$1`, `$2`, and so on.
    pub sql: String,
    /// The arguments. Send each with the SQL type of its variant, because PostgreSQL cannot infer every type.
    pub arguments: Vec<Value<'a>>,
    /// Whether to keep the prepared statement on the connection. If this is `false`, drivers should run the statement
    /// without a name, so that it also works with poolers that do not support prepared statements.
    pub prepared: bool,
    /// The names of the arguments, if the statement names them.
    names: Option<Arc<[&'static str]>>,
    /// One bit for each named argument that has no value yet.
    unset: u64,
}

impl<'a> Query<'a> {
    /// Creates a query that runs on the primary.
    ///
    /// Pgpool-II sends reads to a standby until their transaction has written, unless they start with this comment. A
    /// standby may lack recent commits. Requests with several statements always go to the primary.
    pub(crate) fn new(sql: impl AsRef<str>, prepared: bool) -> Self {
        Self {
            sql: ["/*NO LOAD BALANCE*/ ", sql.as_ref()].concat(),
            arguments: Vec::new(),
            prepared,
            names: None,
            unset: 0,
        }
    }

    /// Declares the names under which [`set`](Self::set) binds `$1`, `$2`, and so on.
    pub(crate) fn with_names(mut self, names: &Arc<[&'static str]>) -> Self {
        self.arguments = vec![NULL; names.len()];
        self.unset = (1 << names.len()) - 1;
        self.names = Some(Arc::clone(names));
        self
    }

    /// Binds the argument with this name. Does nothing if the statement has none, so that one function can bind the
    /// arguments of several statements.
    pub(crate) fn set(self, name: &str, argument: impl Into<Value<'a>>) -> Self {
        self.set_value(name, argument.into())
    }

    fn set_value(mut self, name: &str, value: Value<'a>) -> Self {
        let names = self.names.as_deref().unwrap_or_default();
        if let Some(index) = names.iter().position(|known| *known == name) {
            self.arguments[index] = value;
            self.unset &= !(1 << index);
        }
        self
    }

    /// Catches a misspelled or forgotten name, whose argument would be NULL.
    pub(crate) fn debug_assert_complete(&self) {
        debug_assert!(self.unset == 0, "unset: {:b} of {:?}", self.unset, self.names);
    }

    /// Creates a query that isn't kept as a prepared statement. Use this for rare queries, and for queries whose best
    /// plan depends on the arguments.
    pub(crate) fn unprepared(sql: impl AsRef<str>) -> Self {
        Self::new(sql, false)
    }

    /// Returns the approximate size of the arguments in bytes.
    pub(crate) fn size(&self) -> usize {
        self.arguments.iter().map(Value::size).sum()
    }

    pub(crate) fn bind(mut self, argument: impl Into<Value<'a>>) -> Self {
        self.arguments.push(argument.into());
        self
    }
}

/// An argument of a [`Query`] or a column of a [`Row`]. `None` is `NULL`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value<'a> {
    /// A `uuid`.
    Uuid(Option<Uuid>),
    /// A `bigint`.
    BigInt(Option<i64>),
    /// A `text`, or a column of any type that is not listed here.
    Text(Option<Cow<'a, str>>),
    /// A `bytea`.
    Bytes(Option<Cow<'a, [u8]>>),
    /// A `uuid[]`. Only for arguments.
    Uuids(Vec<Uuid>),
    /// A `text[]`. Only for arguments.
    Texts(Vec<String>),
}

const NULL: Value<'static> = Value::BigInt(None);

impl Value<'_> {
    fn size(&self) -> usize {
        match self {
            Self::Text(Some(text)) => text.len(),
            Self::Bytes(Some(bytes)) => bytes.len(),
            Self::Texts(texts) => texts.iter().map(String::len).sum(),
            _ => 0,
        }
    }

    const fn is_null(&self) -> bool {
        matches!(
            self,
            Self::Uuid(None) | Self::BigInt(None) | Self::Text(None) | Self::Bytes(None)
        )
    }
}

/// A result row. Create one by collecting its column values from an iterator.
#[derive(Debug, Clone)]
pub struct Row(Vec<Value<'static>>);

impl FromIterator<Value<'static>> for Row {
    fn from_iter<I: IntoIterator<Item = Value<'static>>>(columns: I) -> Self {
        Self(columns.into_iter().collect())
    }
}

impl Row {
    /// Returns the approximate size of the row in bytes.
    pub(crate) fn size(&self) -> usize {
        self.0.iter().map(Value::size).sum()
    }

    /// Moves the value of a column out of the row.
    pub(crate) fn take<T: Column>(&mut self, column: usize) -> Result<T> {
        let value = self.0.get_mut(column).map(|value| std::mem::replace(value, NULL));
        value.and_then(T::read).ok_or_else(|| {
            let message = "a column of the inbox's tables has the wrong type; compare them with `setup_sql`";
            Error::new(ErrorKind::Schema, message)
        })
    }
}

/// A Rust type that a column value can be decoded into.
pub(crate) trait Column: Sized {
    fn read(value: Value<'static>) -> Option<Self>;
}

impl<T: Column> Column for Option<T> {
    fn read(value: Value<'static>) -> Option<Self> {
        if value.is_null() {
            return Some(None);
        }
        T::read(value).map(Some)
    }
}

/// A `boolean` that was cast to `text`.
impl Column for bool {
    fn read(value: Value<'static>) -> Option<Self> {
        String::read(value)?.parse().ok()
    }
}

/// Decodes UUIDs that are concatenated into one `bytea`, which is cheaper to send and parse than one row per id.
impl Column for Vec<Uuid> {
    fn read(value: Value<'static>) -> Option<Self> {
        let bytes = Option::<Vec<u8>>::read(value)?.unwrap_or_default();
        bytes.chunks(16).map(|id| Uuid::from_slice(id).ok()).collect()
    }
}

macro_rules! convert {
    ($($variant:ident: $type:ty,)*) => {$(
        impl From<$type> for Value<'_> {
            fn from(value: $type) -> Self {
                Some(value).into()
            }
        }

        impl From<Option<$type>> for Value<'_> {
            fn from(value: Option<$type>) -> Self {
                Self::$variant(value.map(Into::into))
            }
        }

        impl Column for $type {
            fn read(value: Value<'static>) -> Option<Self> {
                match value {
                    Value::$variant(value) => value.map(Into::into),
                    _ => None,
                }
            }
        }
    )*};
}

convert! {
    Uuid: Uuid,
    BigInt: i64,
    Text: String,
    Bytes: Vec<u8>,
}

impl<'a> From<&'a str> for Value<'a> {
    fn from(text: &'a str) -> Self {
        Self::Text(Some(text.into()))
    }
}

impl<'a> From<&'a [u8]> for Value<'a> {
    fn from(bytes: &'a [u8]) -> Self {
        Self::Bytes(Some(bytes.into()))
    }
}

impl From<Vec<Uuid>> for Value<'_> {
    fn from(uuids: Vec<Uuid>) -> Self {
        Self::Uuids(uuids)
    }
}

impl From<Vec<String>> for Value<'_> {
    fn from(texts: Vec<String>) -> Self {
        Self::Texts(texts)
    }
}

/// Why a call to a driver failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cause {
    /// The server returned an error with this SQLSTATE code.
    Server(String),
    /// The driver failed without a response from the server. For example, the kind is [`ErrorKind::Unavailable`] if the
    /// connection broke, and [`ErrorKind::Busy`] if waiting for a pooled connection timed out.
    Driver(ErrorKind),
}
