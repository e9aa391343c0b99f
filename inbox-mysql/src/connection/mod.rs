//! The application's pool, and spare connections for work that cannot wait for it.

mod idle;
pub(crate) mod script;
pub(crate) mod server;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sqlx::pool::PoolConnection;
use sqlx::{MySql, MySqlPool};

/// One each for renewing leases, stopping a statement, and waiting for replicas.
const SPARES: u32 = 3;

const SPARE_IDLE_TIME: Duration = Duration::from_mins(1);

/// How long urgent work waits for a pool that seems to have room.
const HEAD_START: Duration = Duration::from_millis(100);

/// The pools that stores use.
static IN_USE: Mutex<Vec<Weak<Connections>>> = Mutex::new(Vec::new());

pub(crate) struct Connections {
    pub(crate) pool: MySqlPool,
    spares: OnceLock<MySqlPool>,
}

impl Connections {
    /// All stores on one pool share its spare connections.
    pub(crate) fn of(pool: &MySqlPool) -> Arc<Self> {
        let mut in_use = IN_USE.lock();
        in_use.retain(|known| known.strong_count() > 0);
        // The clones of a pool share their options.
        let is_same = |known: &Arc<Self>| std::ptr::eq(known.pool.options(), pool.options());
        if let Some(known) = in_use.iter().filter_map(Weak::upgrade).find(is_same) {
            return known;
        }
        let new = Arc::new(Self {
            pool: pool.clone(),
            spares: OnceLock::new(),
        });
        in_use.push(Arc::downgrade(&new));
        new
    }

    /// Returns a connection, even if handlers occupy the whole pool.
    pub(crate) async fn acquire_urgently(&self) -> sqlx::Result<PoolConnection<MySql>> {
        let spare = async {
            if self.pool.num_idle() > 0 || self.pool.size() < self.pool.options().get_max_connections() {
                tokio::time::sleep(HEAD_START).await;
            }
            acquire_to_the_end(self.spares()).await
        };
        tokio::select! {
            biased;
            pooled = acquire_to_the_end(&self.pool) => pooled,
            // If the server refuses another connection, the pool may still get one back.
            Ok(spare) = spare => Ok(spare),
        }
    }

    fn spares(&self) -> &MySqlPool {
        let address = (*self.pool.connect_options()).clone();
        let spares = self.spares.get_or_init(|| {
            // The options include the application's hooks.
            self.pool
                .options()
                .clone()
                .min_connections(0)
                .max_connections(SPARES)
                .idle_timeout(SPARE_IDLE_TIME)
                .connect_lazy_with(address.clone())
        });
        // The application may have changed the password since then.
        spares.set_connect_options(address);
        spares
    }
}

/// Continues if the caller stops waiting. Otherwise, the pool would close the connection that it is testing or opening.
async fn acquire_to_the_end(pool: &MySqlPool) -> sqlx::Result<PoolConnection<MySql>> {
    let acquired = tokio::spawn(pool.acquire()).await;
    acquired.unwrap_or(Err(sqlx::Error::WorkerCrashed))
}
