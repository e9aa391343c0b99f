//! [`Pool`], the idle sockets of a store.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{Pipeline, RedisResult, Value as Reply};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::credentials::Credentials;
use super::locator::Locator;
use super::servers::Servers;
use crate::error::{self, timed_out};
use crate::schema::Keys;

/// The pause before a new connection if the last one led to a server that is not the primary.
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);

/// The pool has no limit, so that leases can be renewed while handlers use all transactions.
pub(crate) struct Pool {
    pub(crate) locator: Locator,
    pub(crate) timeout: Duration,
    /// A key of the store that never exists.
    pub(super) absent_key: String,
    /// These watch no keys.
    pub(super) idle: Mutex<Vec<Socket>>,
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
            idle: Mutex::default(),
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
        let after = *self.connect_after.lock();
        if after > Instant::now() {
            sleep_until(after).await;
        }
        let opened = Instant::now();
        // This future is large and rare. Without the box, every transaction would copy it.
        // The box also hides its type, which on Windows exceeds the compiler's recursion limit in the callers.
        let driver = self.locator.connect().boxed().await;
        Ok(Socket::new(driver.map_err(error::of_connection)?, opened))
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
        if changed.is_none_or(|changed| changed <= socket.opened) {
            self.idle.lock().push(socket);
        }
    }

    pub(super) fn pause(&self) {
        *self.connect_after.lock() = Instant::now() + RECONNECT_PAUSE;
    }
}

/// A connection of the driver. It does **not** reconnect by itself, because a new connection would watch no keys.
pub(super) struct Socket {
    driver: MultiplexedConnection,
    /// One timer for all requests. Postponing it is nearly free, but starting a new one costs a system call.
    timer: Pin<Box<Sleep>>,
    /// When the search for its server began.
    opened: Instant,
}

impl Socket {
    pub(super) fn new(driver: MultiplexedConnection, opened: Instant) -> Self {
        let timer = Box::pin(sleep(Duration::ZERO));
        Self { driver, timer, opened }
    }

    /// Sends commands in one round trip, and returns all replies.
    pub(super) async fn request(&mut self, commands: &Pipeline, timeout: Duration) -> RedisResult<Vec<Reply>> {
        const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);
        let count = commands.len() + if commands.is_transaction() { 2 } else { 0 };
        let mut replies = pin!(self.driver.send_packed_commands(commands, 0, count));
        self.timer.as_mut().reset(Instant::now() + timeout.min(YEAR));
        poll_fn(|context| match replies.as_mut().poll(context) {
            Poll::Pending => self.timer.as_mut().poll(context).map(|()| Err(timed_out())),
            // For example, a load balancer answers in HTTP.
            Poll::Ready(Err(error)) if error.kind() == redis::ErrorKind::Parse => {
                Poll::Ready(Err(error::of_connection(error)))
            }
            ready @ Poll::Ready(_) => ready,
        })
        .await
    }
}
