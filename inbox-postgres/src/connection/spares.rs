//! [`Spares`]: the connections outside a pool, which all stores on this pool share.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::{Arc, OnceLock, Weak};

use inbox_core::uuid::Uuid;
use parking_lot::Mutex;

use super::any_pool::AnyPool;
use super::spare_slot::SpareSlot;
use crate::driver::{OpenListener, Pool};

/// By the type and the address of the pool.
static OF_POOLS: Registry<(TypeId, usize), Spares> = Registry::new();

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
            Some(address) => OF_POOLS.get_or_insert((TypeId::of::<P>(), address), new),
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
