//! [`AnyDatabase`]: a type-erased [`KeyValue`] database that lets tests count calls, inject faults and shift the clock.

use std::any::Any;
use std::error::Error as StdError;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use inbox_core::{Error, ErrorKind, Health, Result, async_trait};
use inbox_key_value::{Clock, Entry, KeyValue, Scan, TransactionLimit, Write};

pub(crate) type AnyTx = Box<dyn Any + Send>;

/// Fault injection state and call counters, shared by all connections to one test database.
#[derive(Default)]
pub(crate) struct Controls {
    pub(crate) clock_ahead: Duration,
    pub(crate) calls: Calls,
    /// If set, the next `begin` or `scan` fails with this error kind.
    pub(crate) next_failure: Option<ErrorKind>,
    /// A hook that runs once, after the next scan has read its entries but before the scan returns.
    pub(crate) after_next_scan: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

/// Call counts for selected [`KeyValue`] methods.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    pub(crate) begins: usize,
    pub(crate) locks: usize,
    pub(crate) rollbacks: usize,
    pub(crate) classifications: usize,
}

/// A type-erased [`KeyValue`] database with test hooks.
#[doc(hidden)]
pub struct AnyDatabase {
    inner: Box<dyn KeyValue<Tx = AnyTx>>,
    controls: Arc<Mutex<Controls>>,
}

impl AnyDatabase {
    pub(crate) fn new(database: impl KeyValue, controls: Arc<Mutex<Controls>>) -> Self {
        Self {
            inner: Box::new(Boxed(database)),
            controls,
        }
    }

    pub(crate) fn controls(&self) -> MutexGuard<'_, Controls> {
        self.controls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fail_if_asked(&self) -> Result<()> {
        let failure = self.controls().next_failure.take();
        failure.map_or(Ok(()), |kind| Err(Error::new(kind, "the suite has caused this error")))
    }
}

impl fmt::Debug for AnyDatabase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AnyDatabase").finish_non_exhaustive()
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl KeyValue for AnyDatabase {
    type Tx = AnyTx;

    async fn begin(&self) -> Result<AnyTx> {
        self.controls().calls.begins += 1;
        self.fail_if_asked()?;
        self.inner.begin().await
    }

    async fn lock(&self, tx: &mut AnyTx, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.controls().calls.locks += 1;
        self.inner.lock(tx, key).await
    }

    async fn try_lock(&self, tx: &mut AnyTx, key: &[u8]) -> Result<bool> {
        self.inner.try_lock(tx, key).await
    }

    async fn write(&self, tx: &mut AnyTx, writes: Vec<Write>) -> Result<()> {
        self.inner.write(tx, writes).await
    }

    async fn commit(&self, tx: AnyTx) -> Result<()> {
        self.inner.commit(tx).await
    }

    async fn rollback(&self, tx: AnyTx) -> Result<()> {
        self.controls().calls.rollbacks += 1;
        self.inner.rollback(tx).await
    }

    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>> {
        self.fail_if_asked()?;
        let entries = self.inner.scan(scan).await?;
        let action = self.controls().after_next_scan.take();
        if let Some(action) = action {
            action.await;
        }
        Ok(entries)
    }

    async fn clock(&self, tx: Option<&mut AnyTx>) -> Result<Clock> {
        let mut clock = self.inner.clock(tx).await?;
        clock.now += self.controls().clock_ahead;
        Ok(clock)
    }

    async fn setup(&self) -> Result<()> {
        self.inner.setup().await
    }

    async fn check(&self, health: &mut Health) -> Result<()> {
        self.inner.check(health).await
    }

    fn is_embedded(&self) -> bool {
        self.inner.is_embedded()
    }

    fn transaction_limit(&self) -> Option<TransactionLimit> {
        self.inner.transaction_limit()
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        self.controls().calls.classifications += 1;
        self.inner.classify(error)
    }
}

/// Erases a database's transaction type by boxing each transaction.
struct Boxed<K>(K);

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<K: KeyValue> KeyValue for Boxed<K> {
    type Tx = AnyTx;

    async fn begin(&self) -> Result<AnyTx> {
        Ok(Box::new(self.0.begin().await?))
    }

    async fn lock(&self, tx: &mut AnyTx, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.0.lock(borrowed(tx), key).await
    }

    async fn try_lock(&self, tx: &mut AnyTx, key: &[u8]) -> Result<bool> {
        self.0.try_lock(borrowed(tx), key).await
    }

    async fn write(&self, tx: &mut AnyTx, writes: Vec<Write>) -> Result<()> {
        self.0.write(borrowed(tx), writes).await
    }

    async fn commit(&self, tx: AnyTx) -> Result<()> {
        self.0.commit(unboxed(tx)).await
    }

    async fn rollback(&self, tx: AnyTx) -> Result<()> {
        self.0.rollback(unboxed(tx)).await
    }

    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>> {
        self.0.scan(scan).await
    }

    async fn clock(&self, tx: Option<&mut AnyTx>) -> Result<Clock> {
        self.0.clock(tx.map(borrowed)).await
    }

    async fn setup(&self) -> Result<()> {
        self.0.setup().await
    }

    async fn check(&self, health: &mut Health) -> Result<()> {
        self.0.check(health).await
    }

    fn is_embedded(&self) -> bool {
        self.0.is_embedded()
    }

    fn transaction_limit(&self) -> Option<TransactionLimit> {
        self.0.transaction_limit()
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        self.0.classify(error)
    }
}

fn borrowed<T: Any>(tx: &mut AnyTx) -> &mut T {
    tx.downcast_mut()
        .unwrap_or_else(|| unreachable!("a fixture has one database"))
}

fn unboxed<T: Any>(tx: AnyTx) -> T {
    *tx.downcast()
        .unwrap_or_else(|_| unreachable!("a fixture has one database"))
}
