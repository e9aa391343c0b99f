//! [`KeyValueFixture`], a ready-made fixture for any store built on the [`KeyValue`] trait.

use std::fmt;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{Result, async_trait};
use inbox_key_value::{KeyValue, KeyValueInbox, KeyValueTx, Scan};
use tokio::sync::Mutex;

use crate::any_database::{AnyDatabase, AnyTx};
use crate::{Fixture, Law};

/// The first byte of the keys that stand in for a handler's writes. The inbox's own keys begin with 0 or 1.
pub(crate) const SUITE_KEY_PREFIX: u8 = 2;

pub(crate) const NOT_REALLY_EMBEDDED: &str = "`is_embedded` returns true, but other processes can open the database; they do not \
                                     see its renewals, and take messages that are still running";

type OpenFuture = Pin<Box<dyn Future<Output = Result<AnyDatabase>> + Send>>;

/// A ready-made [`Fixture`] that connects the test suite to a [`KeyValue`] database.
///
/// It simulates a handler's writes with extra keys in that database. It also simulates advancing the database's clock.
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
            open: Box::new(open),
        }
    }
}

impl fmt::Debug for KeyValueFixture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyValueFixture").finish_non_exhaustive()
    }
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
