//! The application's pool, and spare connections for work that cannot wait for it.

mod idle;
pub(crate) mod script;
pub(crate) mod server;

use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sqlx::pool::PoolConnection;
use sqlx::{MySql, MySqlPool};
use tokio::time::{sleep, timeout};

use crate::error::is_connection_limit;

/// One each for renewing leases, stopping a statement, and waiting for replicas.
const MAX_SPARES: u32 = 3;

const SPARE_IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// How long urgent work waits for a pool that seems to have room.
const POOL_HEAD_START: Duration = Duration::from_millis(100);

/// How often urgent work looks whether a spare connection is back. A pool of sqlx cannot wait without opening another.
const SPARE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The pools that stores use.
static IN_USE: Mutex<Vec<Weak<Connections>>> = Mutex::new(Vec::new());

/// What urgent work does if there is no spare connection, and the server's limit allows none.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AtLimit {
    WaitForPool,
    /// For callers that may hold all connections of the pool themselves.
    Fail,
}

pub(crate) struct Connections {
    pub(crate) pool: MySqlPool,
    spares: OnceLock<MySqlPool>,
}

impl Connections {
    /// All stores on one pool share its spare connections.
    pub(crate) fn for_pool(pool: &MySqlPool) -> Arc<Self> {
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
    pub(crate) async fn acquire_urgently(&self, at_limit: AtLimit) -> sqlx::Result<PoolConnection<MySql>> {
        let mut pooled = pin!(acquire_detached(&self.pool));
        let spare = async {
            if self.pool.num_idle() > 0 || self.pool.size() < self.pool.options().get_max_connections() {
                sleep(POOL_HEAD_START).await;
            }
            self.acquire_spare().await
        };
        tokio::select! {
            biased;
            result = &mut pooled => match result {
                Err(error) if is_connection_limit(&error) && self.has_spare() => self.acquire_spare().await,
                result => result,
            },
            result = spare => match result {
                Ok(spare) => Ok(spare),
                Err(error) if is_connection_limit(&error) && at_limit == AtLimit::Fail => Err(error),
                // The pool may still get a connection back.
                Err(_) => pooled.await,
            },
        }
    }

    /// Waits for a spare connection that exists, if the server allows no further one.
    async fn acquire_spare(&self) -> sqlx::Result<PoolConnection<MySql>> {
        let spares = self.spares();
        let acquire = async {
            loop {
                match acquire_detached(spares).await {
                    Err(error) if is_connection_limit(&error) && self.has_spare() => {}
                    result => return result,
                }
                while self.has_spare() && spares.num_idle() == 0 {
                    sleep(SPARE_POLL_INTERVAL).await;
                }
            }
        };
        let result = timeout(spares.options().get_acquire_timeout(), Box::pin(acquire)).await;
        result.unwrap_or(Err(sqlx::Error::PoolTimedOut))
    }

    fn has_spare(&self) -> bool {
        self.spares.get().is_some_and(|spares| spares.size() > 0)
    }

    fn spares(&self) -> &MySqlPool {
        let connect_options = (*self.pool.connect_options()).clone();
        let spares = self.spares.get_or_init(|| {
            // The options include the application's hooks.
            self.pool
                .options()
                .clone()
                .min_connections(0)
                .max_connections(MAX_SPARES)
                .idle_timeout(SPARE_IDLE_TIMEOUT)
                .connect_lazy_with(connect_options.clone())
        });
        // The application may have changed the password since then.
        spares.set_connect_options(connect_options);
        spares
    }
}

/// Continues if the caller stops waiting. Otherwise, the pool would close the connection that it is testing or opening.
async fn acquire_detached(pool: &MySqlPool) -> sqlx::Result<PoolConnection<MySql>> {
    let acquired = tokio::spawn(pool.acquire()).await;
    acquired.unwrap_or(Err(sqlx::Error::WorkerCrashed))
}
