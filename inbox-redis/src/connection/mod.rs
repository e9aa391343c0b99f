//! [`Connection`], a task's exclusive connection to the primary.

#[cfg(feature = "tls-no-provider")]
mod certificates;
mod credentials;
mod database;
mod eviction;
mod handshake;
mod limiter;
mod locator;
mod pool;
mod scan;
mod sentinel;
mod servers;
mod socket;
mod url;
pub(crate) mod version;

use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::{Error, Result};
use redis::cluster_routing::Slot;
use redis::{
    Cmd, FromRedisValue, Pipeline, RedisError, RedisResult, ServerErrorKind, Value as Reply, cmd, from_redis_value,
};
use tokio::sync::OwnedSemaphorePermit;

pub(crate) use self::credentials::Credentials;
pub(crate) use self::database::{Database, RecordLookup};
pub(crate) use self::eviction::unsafe_policy;
use self::limiter::ConnectionLimiter;
pub(crate) use self::pool::Pool;
pub(crate) use self::scan::Scan;
pub use self::servers::Servers;
use self::socket::Socket;
pub use self::url::IntoServers;
use crate::error::{self, Rejection, server_error};
use crate::schema::ScriptCall;

/// How often to retry a request while the store's hash slot is migrating to another node.
const SLOT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A task's exclusive connection to the primary.
///
/// **Only the first request may reconnect**, for example to reach the new primary after a failover. Later requests fail
/// if the socket is lost. They may depend on watched keys, a `SCAN` cursor or a write to `WAIT` for, and none of these
/// carry over to a new socket.
pub(crate) struct Connection {
    /// `None` if the socket broke, or was connected to the wrong server.
    socket: Option<Socket>,
    state: State,
    purpose: Purpose,
    pool: Arc<Pool>,
    /// The error from the last [`send`](Self::send), if it was retryable.
    pub(crate) outage: Option<Error>,
    permit: Option<OwnedSemaphorePermit>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// No server-side state depends on the socket, so we can reconnect transparently.
    Free,
    /// Later commands may depend on earlier ones, such as a `WATCH`, so the socket cannot be replaced.
    Bound,
    /// A request was cancelled mid-flight, and its commands may still be running on the server.
    Interrupted,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Commands that watch no keys.
    Commands,
    Transaction,
    /// A transaction whose socket must not be put into the pool afterwards.
    Unpooled,
}

impl Connection {
    pub(crate) async fn open_limited(pool: &Arc<Pool>, limiter: &ConnectionLimiter, purpose: Purpose) -> Result<Self> {
        let permit = limiter.acquire(pool.timeout).await?;
        let mut connection = Self::open(pool, purpose).await?;
        connection.permit = permit;
        Ok(connection)
    }

    /// Gets a connection from the pool, bypassing the [`ConnectionLimiter`]. The caller must limit the number of
    /// concurrent connections itself.
    pub(crate) async fn open(pool: &Arc<Pool>, purpose: Purpose) -> Result<Self> {
        let socket = pool
            .take()
            .await
            .map_err(|error| error::command_error("connect", error))?;
        Ok(Self::new(pool, socket, purpose))
    }

    fn new(pool: &Arc<Pool>, socket: Socket, purpose: Purpose) -> Self {
        Self {
            socket: Some(socket),
            state: State::Free,
            purpose,
            pool: Arc::clone(pool),
            outage: None,
            permit: None,
        }
    }

    /// Returns whether the socket may be watching keys, and is neither broken nor busy with a cancelled request.
    pub(crate) fn is_bound(&self) -> bool {
        self.state == State::Bound && self.socket.is_some()
    }

    /// Marks the socket as no longer watching any keys.
    pub(crate) const fn unbind(&mut self) {
        self.state = State::Free;
    }

    /// Prevents the socket from being returned to the pool.
    pub(crate) const fn prevent_reuse(&mut self) {
        self.purpose = Purpose::Unpooled;
    }

    /// Closes this socket and all idle sockets in the pool, since they are connected to the same server.
    pub(crate) fn drop_all_sockets(&mut self) {
        self.socket = None;
        self.pool.idle.lock().clear();
    }

    /// Runs one command. On failure, the error message reads "could not {what}".
    pub(crate) async fn run<T: FromRedisValue>(&mut self, command: &Cmd, what: &str) -> Result<T> {
        let (reply,) = self.send(&pipeline([command.clone()]), what).await?;
        Ok(reply)
    }

    /// Runs a script. If `before` is given, that command is pipelined ahead of the script.
    pub(crate) async fn call<T: FromRedisValue>(
        &mut self,
        before: Option<Cmd>,
        call: &ScriptCall,
        what: &str,
    ) -> Result<T> {
        let commands = |script| pipeline(before.clone().into_iter().chain([script]));
        let mut replies = self.send::<Vec<Reply>>(&commands(call.by_hash()), what).await;
        let code = replies.as_ref().err().and_then(error::code_of);
        // Fall back from `EVALSHA` to `EVAL`: a restart clears the script cache, and an ACL may allow only `EVAL`.
        if matches!(code, Some(error::NO_SCRIPT | error::NO_PERMISSION)) {
            replies = self.send(&commands(call.with_text()), what).await;
        }
        from_redis_value(replies?.pop().unwrap_or(Reply::Nil)).map_err(|error| error::command_error(what, error.into()))
    }

    /// Sends commands and returns their replies. The commands may be retried, so they must be safe to run twice.
    pub(crate) async fn send<T: FromRedisValue>(&mut self, commands: &Pipeline, what: &str) -> Result<T> {
        let failed = |error| error::command_error(what, error);
        let replies = self.try_send(commands).await.and_then(|replies| {
            let error = replies.iter().find_map(|reply| self.error_in(reply));
            error.map_or(Ok(replies), Err)
        });
        let replies = replies.map_err(failed);
        self.outage = replies.as_ref().err().filter(|error| error.is_retryable()).cloned();
        from_redis_value(Reply::Array(replies?)).map_err(|error| failed(error.into()))
    }

    /// Like [`send`](Self::send), but returns per-command errors among the replies instead of failing.
    pub(crate) async fn try_send(&mut self, commands: &Pipeline) -> RedisResult<Vec<Reply>> {
        let is_free = self.state == State::Free;
        let mut is_new_socket = false;
        let mut first_redirect = None;
        loop {
            let mut replies = self.send_once(commands, Duration::ZERO).await;
            if let Some(error) = replies.as_deref().ok().and_then(unknown_error)
                && Box::pin(self.rejects_all_commands()).await
            {
                self.drop_all_sockets();
                replies = Err(error::into_connection_error(error));
            }
            match replies.as_deref().map(|replies| self.rejection(replies)) {
                // The pooled socket may have broken while it was idle, so retry on a new one.
                Err(error) if is_free && !is_new_socket && error.is_io_error() => {}
                // Our hash slot has moved, or is moving, to another cluster node. Retry until the migration is
                // complete. We do not follow `ASK` redirects: the keys are split between two nodes during a migration,
                // and a transaction needs them all on one node.
                Ok(Some(Rejection::SlotMoved | Rejection::SlotMoving)) if is_free => {
                    if first_redirect.get_or_insert_with(Instant::now).elapsed() > self.pool.timeout {
                        return replies;
                    }
                    tokio::time::sleep(SLOT_POLL_INTERVAL).await;
                }
                _ => return replies,
            }
            if self.socket.is_none() {
                self.socket = Some(self.pool.connect().await?);
                is_new_socket = true;
            }
        }
    }

    /// Returns whether even a harmless `GET` fails, which means that the connection or a proxy is at fault rather than
    /// a particular command.
    ///
    /// The error code cannot tell us this, because a proxy may use any code. We avoid `PING` because proxies reply to
    /// it without contacting Redis.
    async fn rejects_all_commands(&mut self) -> bool {
        let harmless = pipeline([cmd("GET").arg(&self.pool.absent_key).take()]);
        let replies = self.send_once(&harmless, Duration::ZERO).await;
        replies.map_or(true, |replies| unknown_error(&replies).is_some())
    }

    /// Sends commands without retrying. `extra_time` extends the timeout for blocking commands such as `WAIT`.
    pub(crate) async fn send_once(&mut self, commands: &Pipeline, extra_time: Duration) -> RedisResult<Vec<Reply>> {
        let Some(socket) = &mut self.socket else {
            return Err((redis::ErrorKind::Io, "the connection broke earlier").into());
        };
        self.state = State::Interrupted;
        let timeout = self.pool.timeout.saturating_add(extra_time);
        let replies = socket.request(commands, timeout).await;
        self.state = State::Bound;
        match replies.as_deref().map(|replies| self.rejection(replies)) {
            // Authentication failed. Drop the sockets, because only a new connection fetches fresh credentials.
            Ok(None) if replies.as_deref().is_ok_and(has_auth_error) => {}
            Ok(None | Some(Rejection::SlotMoving | Rejection::Overloaded)) => return replies,
            Ok(Some(Rejection::SlotMoved)) => self.pool.locator.note_cluster(),
            Ok(Some(Rejection::NotPrimary)) => self.pool.delay_reconnect(),
            Err(_) => {}
        }
        self.drop_all_sockets();
        replies
    }

    /// Returns the error in a reply, if any.
    ///
    /// If the cluster redirects us for a hash slot that is not the store's, the caller has used a key with the wrong
    /// hash tag. We report that redirect as a `CROSSSLOT` error.
    pub(crate) fn error_in(&self, reply: &Reply) -> Option<RedisError> {
        let error = server_error(reply)?;
        match error.redirect_node() {
            Some((_, slot)) if Slot::new(slot) != Some(self.pool.locator.slot) => {
                let kind = redis::ErrorKind::Server(ServerErrorKind::CrossSlot);
                Some((kind, "a key is in another hash slot than the inbox's records").into())
            }
            _ => Some(error),
        }
    }

    fn rejection(&self, replies: &[Reply]) -> Option<Rejection> {
        replies.iter().find_map(|reply| Rejection::of(&self.error_in(reply)?))
    }
}

/// Returns the socket to the pool if it is idle and watches no keys. Otherwise the socket is closed, which also aborts
/// any blocking command.
impl Drop for Connection {
    fn drop(&mut self) {
        let is_reusable = match self.purpose {
            Purpose::Commands => self.state != State::Interrupted,
            Purpose::Transaction => self.state == State::Free,
            Purpose::Unpooled => false,
        };
        if is_reusable && let Some(socket) = self.socket.take() {
            self.pool.put_back(socket);
        }
    }
}

fn has_auth_error(replies: &[Reply]) -> bool {
    let mut errors = replies.iter().filter_map(server_error);
    errors.any(|error| error::is_auth_error(&error))
}

fn unknown_error(replies: &[Reply]) -> Option<RedisError> {
    replies.iter().filter_map(server_error).find(error::is_unknown)
}

pub(crate) fn pipeline(commands: impl IntoIterator<Item = Cmd>) -> Pipeline {
    let commands = commands.into_iter();
    let mut pipeline = Pipeline::with_capacity(commands.size_hint().0);
    for command in commands {
        pipeline.add_command(command);
    }
    pipeline
}
