//! [`PostgresInbox::connect`], which opens a pool with the options that suit a consumer.

use std::any::Any;
use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{Connection, PgConnection, PgPool};
use tokio::time::timeout;

use crate::error;
use crate::store::PostgresInbox;

/// Enough for 16 handlers, and for the takes, checkpoints and purges beside them.
const MAX_CONNECTIONS: u32 = 20;

/// The pool has tested a connection when it came back, so another test is only worth its round trip after this time.
const SKIP_PING_WITHIN: Duration = Duration::from_secs(1);

/// If a connection was only slow, replacing it does no harm.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// The pools that `connect` has opened. Each has its own options, and sqlx has no other weak handle to a pool.
static OPENED_POOLS: Mutex<Vec<Weak<PgConnectOptions>>> = Mutex::new(Vec::new());

impl PostgresInbox<PgPool> {
    /// Connects to a URL such as `postgres://user:password@host/database`, and creates a store like [`new`](Self::new). Use
    /// its [`pool`](Self::pool) for your own statements, or to pass it to the [builder](Self::builder).
    ///
    /// The pool opens up to 20 connections. Unlike sqlx's default, it does not test one again that it has tested within the
    /// last second, which saves a round trip in each transaction. If a test has no answer within a second, the pool replaces
    /// its idle connections.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] for a malformed URL, and [`ErrorKind::Denied`] if the server refuses the role. If
    /// the server does not answer within 30 seconds, the error is retryable.
    pub async fn connect(url: &str) -> Result<Self> {
        // sqlx takes any scheme, and would connect to the default server for a text such as `host:5432`.
        if !url.starts_with("postgres://") && !url.starts_with("postgresql://") {
            return Err(Error::new(ErrorKind::InvalidInput, error::INVALID_URL));
        }
        let options = PgPoolOptions::new().max_connections(MAX_CONNECTIONS);
        let pinger = IdlePinger::default();
        let options = options
            .test_before_acquire(false)
            .before_acquire(move |connection, usage| Box::pin(pinger.clone().test(connection, usage.idle_for)));
        let pool = options.connect(url).await.inspect(register_pool);
        pool.map(Self::new)
            .map_err(|error| error::from_connect::<PgConnection>(error.into()))
    }
}

fn register_pool(pool: &PgPool) {
    let mut opened = OPENED_POOLS.lock();
    opened.retain(|options| options.strong_count() > 0);
    opened.push(Arc::downgrade(&pool.connect_options()));
}

/// Returns whether `pool` is from `connect`, and so has no hook of the application.
pub(super) fn is_from_connect(pool: &dyn Any) -> bool {
    let Some(pool) = pool.downcast_ref::<PgPool>() else {
        return false;
    };
    let options = Arc::downgrade(&pool.connect_options());
    OPENED_POOLS.lock().iter().any(|opened| opened.ptr_eq(&options))
}

/// Tests the idle connections of one pool.
#[derive(Clone, Default)]
struct IdlePinger {
    /// When the last ping without an answer was sent.
    last_timed_out_ping: Arc<Mutex<Option<Instant>>>,
}

impl IdlePinger {
    /// Returns an error instead of `false`, because the pool then closes the connection without sending anything.
    async fn test(self, connection: &mut PgConnection, idle_for: Duration) -> sqlx::Result<bool> {
        if idle_for <= SKIP_PING_WITHIN {
            return Ok(true);
        }
        let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "an idle connection did not answer");
        // After a failover, all are silent, and their pings would add up.
        let was_idle_then = self
            .last_timed_out_ping
            .lock()
            .is_some_and(|sent| idle_for > sent.elapsed());
        if was_idle_then {
            return Err(timed_out().into());
        }
        let sent = Instant::now();
        let Ok(result) = timeout(PING_TIMEOUT, connection.ping()).await else {
            *self.last_timed_out_ping.lock() = Some(sent);
            return Err(timed_out().into());
        };
        result.map(|()| true)
    }
}
