//! [`KeyValueFixture`], a ready-made fixture for any store built on the [`KeyValue`] trait.

use std::any::type_name;
use std::fmt;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{Error, ErrorKind, InboxStore, Result, async_trait};
use inbox_key_value::{KeyValue, KeyValueInbox, KeyValueTx, Scan};
use tokio::sync::Mutex;

use crate::any_database::{AnyDatabase, AnyTx};
use crate::{Fixture, Law};

/// The first byte of the keys that stand in for a handler's writes. The inbox's own keys begin with 0 or 1.
pub(crate) const SUITE_KEY_PREFIX: u8 = 2;

pub(crate) const NOT_REALLY_EMBEDDED: &str = "`is_embedded` returns true, but other processes can open the database; \
                                              they would miss its lease renewals, and dequeue messages that \
                                              are still running";

type OpenFuture = Pin<Box<dyn Future<Output = Result<AnyDatabase>> + Send>>;

type StatementFuture<'t> = Pin<Box<dyn Future<Output = ()> + Send + 't>>;

/// Starts a handler's statement in a type-erased transaction.
type Statement = Box<dyn for<'t> Fn(&'t mut AnyTx) -> Result<StatementFuture<'t>> + Send + Sync>;

/// A ready-made [`Fixture`] that connects the test suite to a [`KeyValue`] database.
///
/// It simulates a handler's writes with extra keys in that database. It also simulates advancing the database's clock.
///
/// The fixture cannot know which statements your handlers can run. To [verify](crate#the-verdict) every required rule,
/// call [`fail_statement_with`](Self::fail_statement_with) and [`end_in_handler_with`](Self::end_in_handler_with), or
/// declare their tests [not applicable](Self::not_applicable).
///
/// ```no_run
/// # use inbox_conformance::KeyValueFixture;
/// # fn fixture<MyDatabase: inbox_key_value::KeyValue>(open: fn(&std::path::Path) -> inbox_core::Result<MyDatabase>) -> KeyValueFixture {
/// # let folder = std::path::PathBuf::new();
/// KeyValueFixture::new(move || std::future::ready(open(&folder)))
/// # }
/// ```
pub struct KeyValueFixture {
    /// The store shared by all `connect` calls if the database is embedded, because such a database can be opened only
    /// once.
    embedded: Mutex<Option<KeyValueInbox<AnyDatabase>>>,
    /// A separate store through which `count_effects` reads committed effects.
    observer: tokio::sync::OnceCell<KeyValueInbox<AnyDatabase>>,
    server: Option<SocketAddr>,
    failing_statement: Option<Statement>,
    ending_statement: Option<Statement>,
    not_applicable: Vec<(Law, String)>,
    /// Opens the database, through the given proxy address if there is one. Declared last so that it is dropped last,
    /// because the closure may own the database's directory.
    open: Box<dyn Fn(Option<SocketAddr>) -> OpenFuture + Send + Sync>,
}

impl KeyValueFixture {
    /// Creates a fixture for the **new, empty** database that `open` opens.
    ///
    /// Each call to `open` must open that same database with its own connections, as another process would. If the
    /// database [is embedded](KeyValue::is_embedded), `open` is called only once. The closure is dropped with the
    /// fixture.
    ///
    /// For a database with a server, use [`on_server`](Self::on_server), which tests more.
    pub fn new<K: KeyValue, F>(open: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<K>> + Send + 'static,
    {
        Self::with(None, move |_| open())
    }

    /// Like [`new`](Self::new), for a database server at `address`. The suite then also tests [broken
    /// connections](Law::Network), and checks that the database does not claim to be embedded.
    ///
    /// `open` receives either the server's address or that of a proxy on 127.0.0.1. It must connect only to that
    /// address.
    pub fn on_server<K: KeyValue, F>(
        address: SocketAddr,
        open: impl Fn(SocketAddr) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<K>> + Send + 'static,
    {
        Self::with(Some(address), move |proxy| open(proxy.unwrap_or(address)))
    }

    /// Sets how a handler runs a statement that fails, for [`Law::FailedStatement`]. `statement` receives your
    /// [`KeyValue::Tx`], and must ignore the statement's error. If `T` is any other type, the test fails.
    #[must_use]
    pub fn fail_statement_with<T: 'static>(
        mut self,
        statement: for<'t> fn(&'t mut T) -> Pin<Box<dyn Future<Output = ()> + Send + 't>>,
    ) -> Self {
        self.failing_statement = Some(erase_statement(statement));
        self
    }

    /// Sets how a handler ends its own transaction, for example with `COMMIT`, for [`Law::EarlyEnd`]. `statement`
    /// receives your [`KeyValue::Tx`]. If `T` is any other type, the test fails.
    #[must_use]
    pub fn end_in_handler_with<T: 'static>(
        mut self,
        statement: for<'t> fn(&'t mut T) -> Pin<Box<dyn Future<Output = ()> + Send + 't>>,
    ) -> Self {
        self.ending_statement = Some(erase_statement(statement));
        self
    }

    /// Declares that `law` cannot apply to this database, as [`Fixture::cannot`] does. The report shows `reason`.
    #[must_use]
    pub fn not_applicable(mut self, law: Law, reason: impl Into<String>) -> Self {
        self.not_applicable.push((law, reason.into()));
        self
    }

    fn with<K: KeyValue, F>(
        server: Option<SocketAddr>,
        open: impl Fn(Option<SocketAddr>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<K>> + Send + 'static,
    {
        let controls = Arc::default();
        let open = move |proxy| -> OpenFuture {
            let (opening, controls) = (open(proxy), Arc::clone(&controls));
            Box::pin(async { Ok(AnyDatabase::new(opening.await?, controls)) })
        };
        Self {
            embedded: Mutex::default(),
            observer: tokio::sync::OnceCell::new(),
            server,
            failing_statement: None,
            ending_statement: None,
            not_applicable: Vec::new(),
            open: Box::new(open),
        }
    }
}

impl fmt::Debug for KeyValueFixture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyValueFixture").finish_non_exhaustive()
    }
}

fn erase_statement<T: 'static>(statement: for<'t> fn(&'t mut T) -> StatementFuture<'t>) -> Statement {
    Box::new(move |tx| {
        let wrong_type = || {
            let text = format!(
                "the fixture's statement takes `{}`, which is not the database's `Tx`",
                type_name::<T>()
            );
            Error::new(ErrorKind::Store, text)
        };
        tx.downcast_mut().map(statement).ok_or_else(wrong_type)
    })
}

/// Runs `statement` in `tx`. Returns `false` if the fixture has no such statement.
async fn run_statement(statement: Option<&Statement>, tx: &mut AnyTx) -> Result<bool> {
    let Some(statement) = statement else { return Ok(false) };
    let running = statement(tx)?;
    running.await;
    Ok(true)
}

fn effect_key(name: &str, rest: &[u8]) -> Vec<u8> {
    [&[SUITE_KEY_PREFIX], name.as_bytes(), rest].concat()
}

#[async_trait]
impl Fixture for KeyValueFixture {
    type Store = KeyValueInbox<AnyDatabase>;

    async fn connect(&self) -> Result<Self::Store> {
        let mut embedded = self.embedded.lock().await;
        if let Some(store) = &*embedded {
            return Ok(store.clone());
        }
        let store = KeyValueInbox::new((self.open)(None).await?);
        *embedded = store.database().is_embedded().then(|| store.clone());
        Ok(store)
    }

    fn server_address(&self) -> Option<SocketAddr> {
        self.server
    }

    async fn connect_through(&self, proxy: SocketAddr) -> Result<Self::Store> {
        Ok(KeyValueInbox::new((self.open)(Some(proxy)).await?))
    }

    async fn write_effect(&self, store: &Self::Store, tx: &mut KeyValueTx<AnyTx>, name: &str) -> Result<()> {
        let key = effect_key(name, &[&[0], &Uuid::new_v4().as_bytes()[..]].concat());
        store.database().write(tx, vec![(key, Some(vec![1]))]).await
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        let store = self.observer.get_or_try_init(|| self.connect()).await?;
        let scan = Scan::new(effect_key(name, &[0])..effect_key(name, &[1]), 10_000);
        Ok(store.database().scan(scan).await?.len() as u64)
    }

    async fn fail_statement(&self, _: &Self::Store, tx: &mut <Self::Store as InboxStore>::Tx) -> Result<bool> {
        run_statement(self.failing_statement.as_ref(), tx).await
    }

    async fn end_in_handler(&self, _: &Self::Store, tx: &mut <Self::Store as InboxStore>::Tx) -> Result<bool> {
        run_statement(self.ending_statement.as_ref(), tx).await
    }

    fn isolation_levels(&self) -> Vec<String> {
        vec!["set by `KeyValue::begin`".into()]
    }

    fn cannot(&self, law: Law) -> Option<String> {
        let reason = match law {
            Law::Upgrade => "`inbox-key-value` defines the data format, and tests its upgrades itself",
            Law::BadInput => "`KeyValueInbox` has no table name or key prefix to configure",
            _ => &self.not_applicable.iter().find(|(declared, _)| *declared == law)?.1,
        };
        Some(reason.into())
    }

    /// Declares that the store must have every optional feature except two:
    ///
    /// - `Listen`: notifying other processes of new messages.
    /// - `EnqueueRunning`: enqueuing without waiting for a running handler. A single-writer database has to wait.
    fn promises(&self, law: Law) -> bool {
        !matches!(law, Law::Listen | Law::EnqueueRunning)
    }

    async fn advance_clock(&self, store: &Self::Store, by: Duration) -> Result<()> {
        store.database().controls().clock_ahead += by;
        Ok(())
    }

    async fn key_value(&self) -> Option<Result<KeyValueInbox<AnyDatabase>>> {
        Some(self.connect().await)
    }
}
