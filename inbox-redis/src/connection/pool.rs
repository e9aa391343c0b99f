//! [`Pool`], the idle sockets of a store.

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

/// The pause before a new connection if the last one led to a server that is not the primary.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// The time between two looks for sockets that were not used since the last one.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// This many unused sockets stay open, so that rare messages need not connect.
const MIN_IDLE: usize = 2;

/// The driver's buffers never shrink. A socket that has carried more bytes at once is closed by the next sweep.
const LARGE_BUFFERS: usize = 256 << 10;

/// One that has carried more than this is closed at once, because connecting costs little beside such a request.
const HUGE_BUFFERS: usize = 4 << 20;

/// Transactions, renewals, scans and other requests each have their own limit, so none waits for another kind.
pub(crate) struct Pool {
    pub(crate) locator: Locator,
    pub(crate) timeout: Duration,
    /// A key of the store that never exists.
    pub(super) absent_key: String,
    /// These watch no keys. The last was used most recently.
    pub(super) idle: Arc<Mutex<Vec<Socket>>>,
    sweeper: Mutex<Option<JoinHandle<()>>>,
    pub(crate) requests: ConnectionLimiter,
    pub(crate) renewals: ConnectionLimiter,
    pub(super) scans: ConnectionLimiter,
    connect_after: Mutex<Instant>,
    /// The last timeline that a server has reported, and the time at which it replaced another one.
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
        // This future is large and rare. Without the box, every transaction would copy it.
        // The box also hides its type, which on Windows exceeds the compiler's recursion limit in the callers.
        let driver = self.locator.connect().boxed().await;
        Ok(Socket::new(driver.map_err(error::into_connection_error)?, opened))
    }

    /// Also replaces a sweeper whose runtime has ended.
    fn start_sweeper(&self) {
        let mut sweeper = self.sweeper.lock();
        if sweeper.as_ref().is_none_or(JoinHandle::is_finished) {
            *sweeper = Some(tokio::spawn(sweep_idle_sockets(Arc::downgrade(&self.idle))));
        }
    }

    /// Stops using the existing sockets if the timeline is new. They may lead to a replaced primary, which accepts commits
    /// for some more seconds and then forgets them. A checkpoint on the new primary must not cover those.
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

/// Closes the sockets that a burst has left behind, until the pool is dropped.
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
