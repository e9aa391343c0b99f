//! The application's connection pool, plus a small pool of spare connections. The spares are for urgent work, such as
//! renewing a lease, which must go ahead even if handlers hold every connection of the main pool.

mod contents;
mod idle;
pub(crate) mod last_insert_id;
pub(crate) mod script;
pub(crate) mod server;
pub(crate) mod statement_log;

use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sqlx::pool::PoolConnection;
use sqlx::{MySql, MySqlPool};
use tokio::time::{sleep, timeout};

use crate::error::is_connection_limit;

/// The size of the spare pool: one connection each for renewing leases, killing a statement, and waiting for replicas.
const MAX_SPARES: u32 = 3;

const SPARE_IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// How long `acquire_urgently` waits for the application's pool before it also tries our pool of spare connections.
/// There is no such wait if the application's pool is exhausted.
const POOL_HEAD_START: Duration = Duration::from_millis(100);

/// How often to poll for a spare connection to become idle. We poll because `Pool::acquire` would try to open another
/// connection instead of just waiting.
const SPARE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Registry of the pools in use, so that stores on the same pool can share spare connections.
static IN_USE: Mutex<Vec<Weak<Connections>>> = Mutex::new(Vec::new());

/// What `acquire_urgently` does if it needs to open an extra connection, but the server is at its connection limit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AtLimit {
    WaitForPool,
    /// Return the error. For callers that may hold every pooled connection themselves, and so would wait in vain.
    Fail,
}

pub(crate) struct Connections {
    pub(crate) pool: MySqlPool,
    spares: OnceLock<MySqlPool>,
}

impl Connections {
    /// Returns the shared instance for `pool`, so that all stores on one pool use the same spare connections.
    pub(crate) fn for_pool(pool: &MySqlPool) -> Arc<Self> {
        let mut in_use = IN_USE.lock();
        in_use.retain(|known| known.strong_count() > 0);
        // Clones of a pool share one options struct, so its address identifies the pool.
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

    /// Returns a connection even if handlers have exhausted the main pool, by racing it against the spare pool.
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
                // No spare is available, but a connection may still be returned to the main pool.
                Err(_) => pooled.await,
            },
        }
    }

    /// Acquires a spare connection. If the server's connection limit prevents opening a new one, waits for an existing
    /// spare to become idle.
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
        let connect_options = statement_log::off_if_bypassing((*self.pool.connect_options()).clone());
        let spares = self.spares.get_or_init(|| {
            // Clone the main pool's options, so that the application's hooks also run on spare connections.
            self.pool
                .options()
                .clone()
                .min_connections(0)
                .max_connections(MAX_SPARES)
                .idle_timeout(SPARE_IDLE_TIMEOUT)
                .connect_lazy_with(connect_options.clone())
        });
        // The application may have changed the password since the spare pool was created.
        spares.set_connect_options(connect_options);
        spares
    }
}

/// Acquires a connection in a spawned task, which keeps running if the caller is cancelled. Cancelling `Pool::acquire`
/// would close the connection that the pool is testing or opening.
async fn acquire_detached(pool: &MySqlPool) -> sqlx::Result<PoolConnection<MySql>> {
    let acquired = tokio::spawn(pool.acquire()).await;
    acquired.unwrap_or(Err(sqlx::Error::WorkerCrashed))
}
