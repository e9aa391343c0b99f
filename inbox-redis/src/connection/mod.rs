//! [`Connection`], on which one task talks to the primary.

#[cfg(feature = "tls-no-provider")]
mod certificates;
mod credentials;
mod database;
mod eviction;
mod limiter;
mod locator;
mod pool;
mod scan;
mod sentinel;
mod servers;
mod socket;
pub(crate) mod version;

use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::{Error, Result};
use redis::aio::MultiplexedConnection;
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
use crate::error::{self, Rejection, server_error};
use crate::schema::ScriptCall;

/// How often to ask whether a hash slot has arrived at its new node.
const SLOT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A connection that follows failovers and moved slots **only until its first reply**. After that, it stays with its
/// socket or fails, because watched keys, the cursor of a scan and `WAIT` mean nothing on another one.
pub(crate) struct Connection {
    /// `None` if it has broken, or led to the wrong server.
    socket: Option<Socket>,
    state: State,
    purpose: Purpose,
    pool: Arc<Pool>,
    /// The error of the last [`send`](Self::send), if it was temporary.
    pub(crate) outage: Option<Error>,
    permit: Option<OwnedSemaphorePermit>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// Nothing depends on the socket, so it can be replaced.
    Free,
    /// Later commands depend on earlier ones.
    Bound,
    /// The future of a command was dropped, and the command may still be running.
    Interrupted,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Commands that watch no keys.
    Commands,
    Transaction,
    /// A transaction whose socket never enters the pool, such as the application's own.
    Unpooled,
}

impl Connection {
    pub(crate) async fn open_limited(pool: &Arc<Pool>, limiter: &ConnectionLimiter, purpose: Purpose) -> Result<Self> {
        let permit = limiter.acquire(pool.timeout).await?;
        let mut connection = Self::open(pool, purpose).await?;
        connection.permit = permit;
        Ok(connection)
    }

    /// The caller limits the number of these connections.
    pub(crate) async fn open(pool: &Arc<Pool>, purpose: Purpose) -> Result<Self> {
        let socket = pool
            .take()
            .await
            .map_err(|error| error::command_error("connect", error))?;
        Ok(Self::new(pool, socket, State::Free, purpose))
    }

    pub(crate) fn borrowed(pool: &Arc<Pool>, driver: MultiplexedConnection) -> Self {
        Self::new(
            pool,
            Socket::new(driver, Instant::now().into()),
            State::Bound,
            Purpose::Unpooled,
        )
    }

    fn new(pool: &Arc<Pool>, socket: Socket, state: State, purpose: Purpose) -> Self {
        Self {
            socket: Some(socket),
            state,
            purpose,
            pool: Arc::clone(pool),
            outage: None,
            permit: None,
        }
    }

    /// Returns whether the socket may watch keys, and would answer at once.
    pub(crate) fn is_bound(&self) -> bool {
        self.state == State::Bound && self.socket.is_some()
    }

    /// Notes that the socket watches no keys any more.
    pub(crate) const fn unbind(&mut self) {
        self.state = State::Free;
    }

    /// Keeps the socket from entering the pool.
    pub(crate) const fn prevent_reuse(&mut self) {
        self.purpose = Purpose::Unpooled;
    }

    /// Closes the socket, and the idle ones, which lead to the same server.
    pub(crate) fn drop_all_sockets(&mut self) {
        self.socket = None;
        self.pool.idle.lock().clear();
    }

    /// Runs one command. `what` completes the message "could not ..".
    pub(crate) async fn run<T: FromRedisValue>(&mut self, command: &Cmd, what: &str) -> Result<T> {
        let (reply,) = self.send(&pipeline([command.clone()]), what).await?;
        Ok(reply)
    }

    /// Runs a script. The command `before` travels in the same round trip.
    pub(crate) async fn call<T: FromRedisValue>(
        &mut self,
        before: Option<Cmd>,
        call: &ScriptCall,
        what: &str,
    ) -> Result<T> {
        let commands = |script| pipeline(before.clone().into_iter().chain([script]));
        let mut replies = self.send::<Vec<Reply>>(&commands(call.by_hash()), what).await;
        let code = replies.as_ref().err().and_then(error::code_of);
        // A server forgets its scripts when it restarts, and a user may be allowed to run only `EVAL`.
        if matches!(code, Some(error::NO_SCRIPT | error::NO_PERMISSION)) {
            replies = self.send(&commands(call.with_text()), what).await;
        }
        from_redis_value(replies?.pop().unwrap_or(Reply::Nil)).map_err(|error| error::command_error(what, error.into()))
    }

    /// Sends commands and returns their replies. The commands may be sent more than once, so this must be safe.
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

    /// Like [`send`](Self::send), but the replies can include errors of single commands.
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
                // An idle socket may have broken long ago.
                Err(error) if is_free && !is_new_socket && error.is_io_error() => {}
                // Following `ASK` is of no use: a transaction needs all keys of the slot on one node.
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

    /// Tells the error of a proxy from that of a command, because both can have any code. Proxies answer `PING`
    /// themselves.
    async fn rejects_all_commands(&mut self) -> bool {
        let harmless = pipeline([cmd("GET").arg(&self.pool.absent_key).take()]);
        let replies = self.send_once(&harmless, Duration::ZERO).await;
        replies.map_or(true, |replies| unknown_error(&replies).is_some())
    }

    /// Sends commands exactly once. The server may block for `extra_time` before the usual timeout starts.
    pub(crate) async fn send_once(&mut self, commands: &Pipeline, extra_time: Duration) -> RedisResult<Vec<Reply>> {
        let Some(socket) = &mut self.socket else {
            return Err((redis::ErrorKind::Io, "the connection broke earlier").into());
        };
        self.state = State::Interrupted;
        let timeout = self.pool.timeout.saturating_add(extra_time);
        let replies = socket.request(commands, timeout).await;
        self.state = State::Bound;
        match replies.as_deref().map(|replies| self.rejection(replies)) {
            // Only a new connection gets new credentials.
            Ok(None) if replies.as_deref().is_ok_and(has_auth_error) => {}
            Ok(None | Some(Rejection::SlotMoving | Rejection::Overloaded)) => return replies,
            Ok(Some(Rejection::SlotMoved)) => self.pool.locator.note_cluster(),
            Ok(Some(Rejection::NotPrimary)) => self.pool.delay_reconnect(),
            Err(_) => {}
        }
        self.drop_all_sockets();
        replies
    }

    /// Returns the error in a reply. A redirect for another hash slot than the store's is the caller's mistake.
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

/// Keeps the socket if it is idle and watches no keys. Otherwise, closes it, which also ends a blocking command.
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
