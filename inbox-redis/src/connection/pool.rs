//! [`Pool`], a store's connection pool.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use redis::RedisResult;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::credentials::Credentials;
use super::limiter::ConnectionLimiter;
use super::locator::Locator;
use super::servers::Servers;
use super::socket::Socket;
use crate::error;
use crate::schema::Keys;

/// How long to wait before reconnecting after we reached a server that is not the primary.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// The interval of the background task that closes surplus idle sockets. A socket must also have been idle for this
/// long to count as surplus.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The number of idle sockets to keep open, so that infrequent messages do not have to wait for a new connection.
const MIN_IDLE: usize = 2;

/// If a socket has carried more than this many bytes in one round trip, the periodic cleanup of idle sockets closes it.
/// The driver's buffers never shrink, so closing the socket is the only way to free their memory.
const LARGE_BUFFERS: usize = 256 << 10;

/// A socket that has carried more than this many bytes in one round trip is closed instead of pooled, to free its
/// buffers immediately. Reconnecting is cheap compared with such a large request.
const HUGE_BUFFERS: usize = 4 << 20;

/// A pool of connections to the store's primary.
///
/// Transactions, lease renewals, scans and other requests have separate concurrency limits, so that one kind of work
/// cannot starve another.
pub(crate) struct Pool {
    pub(crate) locator: Locator,
    pub(crate) timeout: Duration,
    /// A key in the store's hash slot that never exists. We read it to test a connection.
    pub(super) absent_key: String,
    /// Idle sockets, with the most recently used last. None of them is watching keys.
    pub(super) idle: Arc<Mutex<Vec<Socket>>>,
    sweeper: Mutex<Option<JoinHandle<()>>>,
    pub(crate) requests: ConnectionLimiter,
    pub(crate) renewals: ConnectionLimiter,
    pub(super) scans: ConnectionLimiter,
    connect_after: Mutex<Instant>,
    /// The last timeline that the server reported, and when we last saw it change. A timeline is the server's run id
    /// and replication id, so it changes with every restart or failover.
    timeline: Mutex<(String, Option<Instant>)>,
}

impl Pool {
    pub(crate) fn new(servers: &Servers, credentials: Option<Credentials>, keys: &Keys, timeout: Duration) -> Self {
        Self {
            locator: Locator::new(servers, credentials, keys.slot(), timeout),
            timeout,
            absent_key: keys.absent.clone(),
            idle: Arc::default(),
            sweeper: Mutex::default(),
            requests: ConnectionLimiter::new(),
            renewals: ConnectionLimiter::new(),
            scans: ConnectionLimiter::new(),
            connect_after: Mutex::new(Instant::now()),
            timeline: Mutex::default(),
        }
    }

    /// Returns an idle socket, or a new one.
    pub(super) async fn take(&self) -> RedisResult<Socket> {
        if let Some(socket) = self.idle.lock().pop() {
            return Ok(socket);
        }
        self.connect().await
    }

    pub(super) async fn connect(&self) -> RedisResult<Socket> {
        self.start_sweeper();
        let after = *self.connect_after.lock();
        if after > Instant::now() {
            sleep_until(after).await;
        }
        let opened = Instant::now();
        // Box the connect future, which is large and rarely needed, so that it does not inflate every transaction's
        // future. Boxing also erases its deeply nested type. Otherwise, callers would exceed the compiler's recursion
        // limit on Windows.
        let driver = self.locator.connect().boxed().await;
        Ok(Socket::new(driver.map_err(error::into_connection_error)?, opened))
    }

    /// Starts the task that closes idle sockets, or restarts it if its tokio runtime has shut down.
    fn start_sweeper(&self) {
        let mut sweeper = self.sweeper.lock();
        if sweeper.as_ref().is_none_or(JoinHandle::is_finished) {
            *sweeper = Some(tokio::spawn(sweep_idle_sockets(Arc::downgrade(&self.idle))));
        }
    }

    /// Records the server's run id and replication id (its `timeline`). A change means a restart or failover, so we
    /// then stop reusing the sockets that were opened earlier.
    ///
    /// Those sockets may still reach the old primary, which accepts commits for a few more seconds and then loses them.
    /// The consumer could then save its progress (a checkpoint) on the new primary, and count the messages of the lost
    /// commits as processed.
    pub(crate) fn note_timeline(&self, timeline: &str) {
        let (known, changed) = &mut *self.timeline.lock();
        if !known.is_empty() && known != timeline {
            *changed = Some(Instant::now());
            self.idle.lock().clear();
        }
        timeline.clone_into(known);
    }

    pub(super) fn put_back(&self, socket: Socket) {
        let (_, changed) = &*self.timeline.lock();
        if socket.peak_bytes <= HUGE_BUFFERS && changed.is_none_or(|changed| changed <= socket.opened) {
            self.idle.lock().push(socket);
        }
    }

    pub(super) fn delay_reconnect(&self) {
        *self.connect_after.lock() = Instant::now() + RECONNECT_DELAY;
    }
}

/// Periodically closes surplus idle sockets and those with large buffers, until the pool is dropped.
async fn sweep_idle_sockets(idle: Weak<Mutex<Vec<Socket>>>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let Some(idle) = idle.upgrade() else { return };
        let mut idle = idle.lock();
        idle.retain(|socket| socket.peak_bytes <= LARGE_BUFFERS);
        let spare = idle.iter().take(idle.len().saturating_sub(MIN_IDLE));
        let unused = spare
            .take_while(|socket| socket.used.elapsed() >= SWEEP_INTERVAL)
            .count();
        idle.drain(..unused);
    }
}
