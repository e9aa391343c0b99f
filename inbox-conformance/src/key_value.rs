//! [`KeyValueFixture`], the fixture of every store for the small trait.

use std::any::Any;
use std::convert::identity;
use std::error::Error as StdError;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{ErrorKind, Health, Result, async_trait};
use inbox_key_value::{Clock, Entry, KeyValue, KeyValueInbox, KeyValueTx, Scan, Write};
use tokio::sync::Mutex;

use crate::{Fixture, Law};

/// The first byte of the keys that the suite writes itself.
pub(crate) const OWN_KEYS: u8 = 2;

type AnyTx = Box<dyn Any + Send>;
type Opening = Pin<Box<dyn Future<Output = Result<Box<dyn KeyValue<Tx = AnyTx>>>> + Send>>;

/// A complete [`Fixture`] for a [`KeyValue`] database. It writes the effects into the same map, and moves the clock itself.
///
/// ```no_run
/// # use inbox_conformance::KeyValueFixture;
/// # fn fixture<MyDatabase: inbox_key_value::KeyValue>(open: fn(&std::path::Path) -> inbox_core::Result<MyDatabase>) -> KeyValueFixture {
/// # let folder = std::path::PathBuf::new();
/// KeyValueFixture::new(move || std::future::ready(open(&folder)))
/// # }
/// ```
pub struct KeyValueFixture {
    /// An embedded database, which can be opened only once.
    embedded: Mutex<Option<KeyValueInbox<AnyDatabase>>>,
    /// It reads the effects.
    observer: tokio::sync::OnceCell<KeyValueInbox<AnyDatabase>>,
    millis_ahead: Arc<AtomicU64>,
    /// Last, because it may own the database's folder.
    open: Box<dyn Fn() -> Opening + Send + Sync>,
}

impl KeyValueFixture {
    /// `open` opens the same **new, empty** database each time, with connections of its own, as another process would. It is
    /// called only once if the database [is embedded](KeyValue::is_embedded). It is dropped with the fixture.
    pub fn new<K: KeyValue, F>(open: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<K>> + Send + 'static,
    {
        let open = move || -> Opening {
            let opening = open();
            Box::pin(async { Ok(Box::new(Boxed(opening.await?)) as _) })
        };
        Self {
            embedded: Mutex::default(),
            observer: tokio::sync::OnceCell::new(),
            millis_ahead: Arc::default(),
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
    [&[OWN_KEYS], name.as_bytes(), rest].concat()
}

#[async_trait]
impl Fixture for KeyValueFixture {
    type Store = KeyValueInbox<AnyDatabase>;

    async fn connect(&self) -> Result<Self::Store> {
        let mut embedded = self.embedded.lock().await;
        if let Some(store) = &*embedded {
            return Ok(store.clone());
        }
        let (inner, millis_ahead) = ((self.open)().await?, Arc::clone(&self.millis_ahead));
        let store = KeyValueInbox::new(AnyDatabase { inner, millis_ahead });
        *embedded = store.database().is_embedded().then(|| store.clone());
        Ok(store)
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

    /// With one writer, an enqueue waits for each handler.
    fn promises(&self, law: Law) -> bool {
        !matches!(law, Law::Listen | Law::EnqueueRunning)
    }

    async fn advance_clock(&self, _: &Self::Store, by: Duration) -> Result<()> {
        self.millis_ahead
            .fetch_add(by.as_millis().try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
        Ok(())
    }

    async fn key_value(&self) -> Option<Result<KeyValueInbox<AnyDatabase>>> {
        Some(self.connect().await)
    }
}

/// A database of any type, whose clock can be ahead.
#[doc(hidden)]
pub struct AnyDatabase {
    inner: Box<dyn KeyValue<Tx = AnyTx>>,
    millis_ahead: Arc<AtomicU64>,
}

impl fmt::Debug for AnyDatabase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AnyDatabase").finish_non_exhaustive()
    }
}

struct Boxed<K>(K);

/// Implements the trait by calling the field `$inner`, with functions that convert the transaction and the clock.
macro_rules! forward {
    (impl$(<$k:ident>)? for $type:ty, $inner:tt, $wrap:expr, $borrow:expr, $unwrap:expr, $adjust:expr) => {
        #[async_trait]
        #[deny(clippy::missing_trait_methods)]
        impl$(<$k: KeyValue>)? KeyValue for $type {
            type Tx = AnyTx;

            async fn begin(&self) -> Result<AnyTx> {
                self.$inner.begin().await.map($wrap)
            }

            async fn lock(&self, tx: &mut AnyTx, key: &[u8]) -> Result<Option<Vec<u8>>> {
                self.$inner.lock($borrow(tx), key).await
            }

            async fn try_lock(&self, tx: &mut AnyTx, key: &[u8]) -> Result<bool> {
                self.$inner.try_lock($borrow(tx), key).await
            }

            async fn write(&self, tx: &mut AnyTx, writes: Vec<Write>) -> Result<()> {
                self.$inner.write($borrow(tx), writes).await
            }

            async fn commit(&self, tx: AnyTx) -> Result<()> {
                self.$inner.commit($unwrap(tx)).await
            }

            async fn rollback(&self, tx: AnyTx) -> Result<()> {
                self.$inner.rollback($unwrap(tx)).await
            }

            async fn scan(&self, scan: Scan) -> Result<Vec<Entry>> {
                self.$inner.scan(scan).await
            }

            async fn clock(&self, tx: Option<&mut AnyTx>) -> Result<Clock> {
                self.$inner.clock(tx.map($borrow)).await.map(|clock| $adjust(self, clock))
            }

            async fn setup(&self) -> Result<()> {
                self.$inner.setup().await
            }

            async fn check(&self, health: &mut Health) -> Result<()> {
                self.$inner.check(health).await
            }

            fn is_embedded(&self) -> bool {
                self.$inner.is_embedded()
            }

            fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
                self.$inner.classify(error)
            }
        }
    };
}

forward!(impl<K> for Boxed<K>, 0, boxed, borrowed, unboxed, unchanged);
forward!(impl for AnyDatabase, inner, identity, identity, identity, ahead);

fn boxed(tx: impl Any + Send) -> AnyTx {
    Box::new(tx)
}

fn borrowed<T: Any>(tx: &mut AnyTx) -> &mut T {
    tx.downcast_mut()
        .unwrap_or_else(|| unreachable!("a fixture has one database"))
}

fn unboxed<T: Any>(tx: AnyTx) -> T {
    *tx.downcast()
        .unwrap_or_else(|_| unreachable!("a fixture has one database"))
}

const fn unchanged<K>(_: &K, clock: Clock) -> Clock {
    clock
}

fn ahead(database: &AnyDatabase, mut clock: Clock) -> Clock {
    clock.now += Duration::from_millis(database.millis_ahead.load(Ordering::Relaxed));
    clock
}
