//! [`Spares`]: the connections outside a pool, which all stores on this pool share.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::any_pool::AnyPool;
use crate::driver::Pool;
use crate::spare::Spare;
use crate::standby::Standbys;
use crate::wakeup::{Announcer, Listeners};

static OF_POOLS: Mutex<BTreeMap<(TypeId, usize), Weak<Spares>>> = Mutex::new(BTreeMap::new());

/// Each task has its own connection, so that none waits for another.
pub(crate) struct Spares {
    pub(crate) renewals: Spare,
    pub(crate) interruptions: Spare,
    pub(crate) standbys: Standbys,
    pub(crate) announcer: Announcer,
    pub(crate) listeners: Listeners,
    /// Also keeps the pool's address from passing to a pool of another database.
    pub(crate) pool: Arc<dyn AnyPool>,
}

impl Spares {
    pub(crate) fn of<P: Pool>(pool: &P) -> Arc<Self> {
        Self::shared(Arc::new(pool.clone()), TypeId::of::<P>(), pool.shared_address())
    }

    fn shared(pool: Arc<dyn AnyPool>, driver: TypeId, address: Option<usize>) -> Arc<Self> {
        let new = Arc::new(Self {
            renewals: Spare::default(),
            interruptions: Spare::default(),
            standbys: Standbys::new(),
            announcer: Announcer::default(),
            listeners: Listeners::default(),
            pool,
        });
        let Some(address) = address else {
            return new;
        };
        let mut known = OF_POOLS.lock();
        known.retain(|_, spares| spares.strong_count() > 0);
        let spares = known.entry((driver, address)).or_default();
        spares.upgrade().unwrap_or_else(|| {
            *spares = Arc::downgrade(&new);
            new
        })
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
