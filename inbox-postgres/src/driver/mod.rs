//! The traits that connect the store to a database driver.
//!
//! This crate implements them for the drivers on [its page](crate). For another driver, implement [`Pool`] for its
//! connection pool and [`Connection`] for a connection from this pool. You can then pass the pool to
//! [`PostgresInbox::new`](crate::PostgresInbox::new). To claim messages in transactions that your application begins,
//! implement [`Connection`] and [`Transaction`] for the driver's transaction type.

/// Implements [`Connection`] for types that contain or borrow another connection. Errors go to the functions `cause`
/// and `is_stale`.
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

use inbox_core::uuid::Uuid;
use inbox_core::{BoxError, Error, ErrorKind, Result, async_trait};

/// A pool of connections to PostgreSQL. Clones must be cheap and share the connections.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a connection pool that `PostgresInbox` can use",
    note = "pass the connection pool of your database driver, and enable the feature for the driver's version",
    note = "if you do, there may be two versions of the driver: run `cargo tree --duplicates`",
    note = "for a driver without a feature, see \"Other drivers\" in the guide (docs/src/other-drivers.md)"
)]
pub trait Pool: Clone + Send + Sync + 'static {
    /// A connection from the pool, which returns to the pool when it is dropped. Handlers get the type that it
    /// dereferences to.
    type Connection: Connection + 'static;

    /// Whether [`close`](Self::close) always keeps the connection from returning to the pool.
    /// [Strict transactions](crate::Builder::strict_transactions) need that.
    const ALWAYS_CLOSES: bool = true;

    /// Whether the driver implements `run_script`.
    #[doc(hidden)]
    #[deprecated(note = "the store no longer reads it")]
    const RUNS_SCRIPTS: bool = false;

    /// Whether only closing a connection frees the buffers of its largest request and row.
    #[doc(hidden)]
    const KEEPS_BUFFERS: bool = false;

    /// Waits for a free connection.
    fn acquire(&self) -> impl Future<Output = Result<Self::Connection, BoxError>> + Send;

    /// Returns how many connections the pool opens at most. The default implementation returns `None`, for unknown.
    fn connection_limit(&self) -> Option<usize> {
        None
    }

    /// Returns the address of something that the clones of this pool share, and that lives as long as they do. Stores on
    /// pools with the same address share their connections outside the pool.
    ///
    /// The default implementation returns `None`, and each store then opens its own.
    fn shared_address(&self) -> Option<usize> {
        None
    }

    /// Returns whether the application has closed the pool. The store then closes the connection on which it sends
    /// wake-ups. The default implementation returns `false`.
    fn has_closed(&self) -> bool {
        false
    }

    /// Returns whether a connection may run `COMMIT; BEGIN` instead of returning to the pool. The driver must not mind
    /// that, and nobody may be waiting for a connection.
    #[doc(hidden)]
    fn allows_chain(&self) -> bool {
        false
    }

    /// Returns whether the driver drops the codes of errors, so that [`Connection::cause`] must infer them from their texts.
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

    /// Begins a transaction in the same way as [`begin`](Self::begin), runs `insert` in the same round trip, and
    /// returns the number of rows that it inserted.
    ///
    /// The default implementation only begins the transaction, and returns `None`.
    #[deprecated(note = "the store calls `begin_with_query` instead, because it needs the inserted row")]
    fn begin_with_insert(
        conn: &mut Self::Connection,
        setup: &str,
        insert: &str,
    ) -> impl Future<Output = Result<Option<u64>, BoxError>> + Send {
        let _ = insert;
        async move { Self::begin(conn, setup).await.map(|()| None) }
    }

    /// Begins a transaction in the same way as [`begin`](Self::begin), runs `query` in the same round trip, and returns
    /// its row, if it has one. All columns are of the type `bigint`.
    ///
    /// Override this method if the driver returns the rows of several statements. The default implementation only
    /// begins the transaction, and returns `None`.
    fn begin_with_query(
        conn: &mut Self::Connection,
        setup: &str,
        query: &str,
    ) -> impl Future<Output = Result<Option<Row>, BoxError>> + Send {
        let _ = query;
        async move { Self::begin(conn, setup).await.map(|()| None) }
    }

    /// Sends the statements of a whole transaction as one simple query. Returns the rows of each, if all have succeeded.
    #[doc(hidden)]
    #[deprecated(note = "the store no longer calls it")]
    fn run_script(
        _conn: &mut Self::Connection,
        _script: &str,
    ) -> impl Future<Output = Result<Vec<Vec<TextRow>>, BoxError>> + Send {
        async { Err(Error::new(ErrorKind::Unsupported, "this driver returns no rows of a simple query").into()) }
    }

    /// Opens a connection with the pool's options that does not count towards the pool's limit. The store uses it to
    /// renew leases and to cancel statements while handlers occupy the pool. [`Connection::cause`] of the pool's
    /// connections must understand its errors.
    ///
    /// The default implementation returns `None`. The store then waits for the pool, and has no
    /// [wake-ups](crate::Builder::wakeups).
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
    /// Also recognize the [source](StdError::source) of the driver's error type. It is all that the store sees if a
    /// handler wraps the error transparently.
    fn cause(error: &(dyn StdError + 'static)) -> Option<Cause>;

    /// Returns whether an error from this driver says that a migration has changed the columns of a prepared statement's result.
    /// Such an error has the SQLSTATE `0A000` and the routine `RevalidateCachedQuery`. The store then closes the connection, and
    /// the transaction runs again without using an attempt.
    ///
    /// Recognize the same types as in [`cause`](Self::cause). The default implementation returns `false`.
    fn is_stale(error: &(dyn StdError + 'static)) -> bool {
        let _ = error;
        false
    }
}

/// The code alone also stands for statements that the server never supports.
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
    note = "if you do, there may be two versions of the driver: run `cargo tree --duplicates`",
    note = "for a driver without a feature, see \"Other drivers\" in the guide (docs/src/other-drivers.md)"
)]
pub trait Transaction: Connection {
    /// Whether the first poll of [`run`](Connection::run) queues its statements for the server, even while earlier ones
    /// are unanswered, and even if the future is then dropped. The default is `false`.
    ///
    /// If not, an enqueue takes two more round trips, to make the commit fail in case it is cancelled.
    const QUEUES_STATEMENTS: bool = false;

    /// Returns whether the first poll of a prepared query with this text would send it whole. Sends nothing.
    #[doc(hidden)]
    fn has_prepared(&mut self, _sql: &str) -> bool {
        false
    }
}

/// A connection outside the pool, as [`Pool::open_spare`] returns it.
pub struct SpareConnection(Box<dyn AnyConnection>);

impl SpareConnection {
    /// Wraps a connection that is in no transaction, and that closes when it is dropped.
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

/// Hides the type of a connection. [`Connection`] cannot be a trait object.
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

/// A connection outside the pool that receives notifications, as [`Pool::open_listener`] returns it. It must close when it
/// is dropped, and must not reconnect by itself.
#[async_trait]
pub trait Listener: Send {
    /// Runs a statement, such as `LISTEN`. Keeps the notifications that arrive meanwhile.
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

/// Opens a [`Listener`] for a pool that cannot.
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
    /// The arguments. Send them with the types of their variants, because PostgreSQL cannot infer every type.
    pub arguments: Vec<Value<'a>>,
    /// Whether to keep the prepared statement on the connection. If this is `false`, drivers should run the statement
    /// without a name, so that it also works with poolers that do not support prepared statements.
    pub prepared: bool,
}

impl<'a> Query<'a> {
    pub(crate) fn new(sql: impl Into<String>, prepared: bool) -> Self {
        Self {
            sql: sql.into(),
            arguments: Vec::new(),
            prepared,
        }
    }

    /// Creates a query that is rare, or whose best plan depends on its arguments.
    pub(crate) fn unprepared(sql: impl Into<String>) -> Self {
        Self::new(sql, false)
    }

    /// Returns about how many bytes the arguments have.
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

/// A row of a result. To create it, collect the values of its columns.
#[derive(Debug, Clone)]
pub struct Row(Vec<Value<'static>>);

/// The columns of a row in PostgreSQL's text format.
type TextRow = Vec<Option<String>>;

impl FromIterator<Value<'static>> for Row {
    fn from_iter<I: IntoIterator<Item = Value<'static>>>(columns: I) -> Self {
        Self(columns.into_iter().collect())
    }
}

impl Row {
    /// Returns about how many bytes a row of a query has.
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

/// A Rust type for the values of a column.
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

/// The bytes of any number of ids. One such value is cheaper to send and read than a row per id.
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
    /// The driver failed without an answer from the server. For example, the kind is [`ErrorKind::Unavailable`] if the
    /// connection broke, and [`ErrorKind::Busy`] if no connection was free in time.
    Driver(ErrorKind),
}
