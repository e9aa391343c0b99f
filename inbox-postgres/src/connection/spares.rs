//! [`Spares`]: the connections outside a pool, which all stores on this pool share.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use inbox_core::uuid::Uuid;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::any_pool::{AnyPool, Boxed};
use super::borrowed::SingleQuery;
use crate::driver::{OpenListener, Pool, Row, SpareConnection};
use crate::error;

/// By the type and the address of the pool.
static BY_POOL: Registry<(TypeId, usize), Spares> = Registry::new();

/// Finds a value again for as long as somebody holds it.
pub(crate) struct Registry<K, T>(Mutex<BTreeMap<K, Weak<T>>>);

impl<K: Ord, T> Registry<K, T> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    pub(crate) fn get_or_insert(&self, key: K, new: Arc<T>) -> Arc<T> {
        let mut known = self.0.lock();
        known.retain(|_, value| value.strong_count() > 0);
        let value = known.entry(key).or_default();
        value.upgrade().unwrap_or_else(|| {
            *value = Arc::downgrade(&new);
            new
        })
    }
}

/// Each task has its own connection, so that none waits for another.
pub(crate) struct Spares {
    pub(crate) renewals: SpareSlot,
    pub(crate) interruptions: SpareSlot,
    pub(crate) confirmations: SpareSlot,
    /// The key of an advisory lock. A commit that waits for standbys keeps its server process even if the client gives
    /// up, so each pool has only one confirmation at a time.
    pub(crate) confirmation_lock: i64,
    /// Opens the listening connection if the pool cannot.
    pub(crate) listener_opener: OnceLock<Arc<dyn OpenListener>>,
    /// Also keeps the pool's address from passing to a pool of another database.
    pub(crate) pool: Arc<dyn AnyPool>,
}

impl Spares {
    pub(crate) fn of<P: Pool>(pool: &P) -> Arc<Self> {
        let new = Arc::new(Self {
            renewals: SpareSlot::default(),
            interruptions: SpareSlot::default(),
            confirmations: SpareSlot::default(),
            confirmation_lock: Uuid::new_v4().as_u64_pair().0.cast_signed(),
            listener_opener: OnceLock::new(),
            pool: Arc::new(pool.clone()),
        });
        match pool.shared_address() {
            Some(address) => BY_POOL.get_or_insert((TypeId::of::<P>(), address), new),
            None => new,
        }
    }
}

// A panic costs at most a connection or a wake-up. So the auto traits of a store depend only on those of its pool.
impl UnwindSafe for Spares {}

impl RefUnwindSafe for Spares {}

impl fmt::Debug for Spares {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Spares").finish_non_exhaustive()
    }
}

/// At most one connection outside the pool, which is opened on demand and closed soon after.
#[derive(Default)]
pub(crate) struct SpareSlot(Arc<tokio::sync::Mutex<Option<SpareConnection>>>);

impl SpareSlot {
    /// Short, so that the connection neither goes stale nor outlives a closed pool for long. `DROP DATABASE` waits five
    /// seconds for it.
    const LIFETIME: Duration = Duration::from_secs(3);

    /// How long a transaction may take, including its wait for earlier ones.
    const TIMEOUT: Duration = Duration::from_secs(5);

    /// Runs a transaction on the spare connection. Uses the pool if none can be opened, for example because the server
    /// allows no more connections.
    pub(crate) fn run<'a>(&'a self, pool: &'a dyn AnyPool, single: SingleQuery<'a>) -> Boxed<'a, Vec<Row>> {
        let run = async move {
            let mut slot = self.0.lock().await;
            if slot.is_none() {
                *slot = self.open(pool).await;
            }
            // The connection is out of its slot during the transaction, so an error or a dropped future closes it.
            let Some(mut conn) = slot.take() else {
                drop(slot);
                return pool.run(single).await;
            };
            let begun = conn.run(&format!("BEGIN; {}", single.setup)).await;
            begun.map_err(|error| pool.begin_error(error))?;
            let from_statement = |error| pool.statement_error(error);
            let rows = conn.query(single.query).await.map_err(from_statement)?;
            conn.run(single.end).await.map_err(from_statement)?;
            *slot = Some(conn);
            Ok(rows)
        };
        Box::pin(async { timeout(Self::TIMEOUT, run).await.map_err(|_| error::timed_out())? })
    }

    async fn open(&self, pool: &dyn AnyPool) -> Option<SpareConnection> {
        let opened = timeout(Self::TIMEOUT / 2, pool.open_spare()).await;
        let conn = match opened.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(conn) => conn?,
            Err(error) => {
                tracing::warn!(%error, "cannot open a spare connection; waiting for the pool instead");
                return None;
            }
        };
        let slot = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            tokio::time::sleep(Self::LIFETIME).await;
            if let Some(slot) = slot.upgrade() {
                *slot.lock().await = None;
            }
        });
        Some(conn)
    }
}
