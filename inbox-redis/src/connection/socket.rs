//! [`Socket`], a wrapper around one driver connection.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{Arg, Cmd, Pipeline, RedisResult, Value as Reply};
use tokio::time::{Instant, Sleep, sleep};

use crate::error::{self, timed_out};

/// One driver connection. It does **not** reconnect automatically, because that would silently drop watched keys.
pub(super) struct Socket {
    driver: MultiplexedConnection,
    /// The timeout timer, reused across requests. Resetting it is nearly free, whereas a new timer costs a system call.
    timer: Pin<Box<Sleep>>,
    /// When the connection attempt began, including the discovery of the primary.
    pub(super) opened: Instant,
    /// When the most recent request began.
    pub(super) used: Instant,
    /// The size of the largest round trip so far, counting both commands and replies.
    pub(super) peak_bytes: usize,
}

impl Socket {
    pub(super) fn new(driver: MultiplexedConnection, opened: Instant) -> Self {
        let timer = Box::pin(sleep(Duration::ZERO));
        Self {
            driver,
            timer,
            opened,
            used: opened,
            peak_bytes: 0,
        }
    }

    /// Sends commands in one round trip, and returns all replies.
    pub(super) async fn request(&mut self, commands: &Pipeline, timeout: Duration) -> RedisResult<Vec<Reply>> {
        const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);
        let count = commands.len() + if commands.is_transaction() { 2 } else { 0 };
        let mut replies = pin!(self.driver.send_packed_commands(commands, 0, count));
        self.used = Instant::now();
        self.timer.as_mut().reset(self.used + timeout.min(YEAR));
        let replies = poll_fn(|context| match replies.as_mut().poll(context) {
            Poll::Pending => self.timer.as_mut().poll(context).map(|()| Err(timed_out())),
            // The peer does not speak the Redis protocol. For example, a load balancer may respond in HTTP.
            Poll::Ready(Err(error)) if error.kind() == redis::ErrorKind::Parse => {
                Poll::Ready(Err(error::into_connection_error(error)))
            }
            ready @ Poll::Ready(_) => ready,
        })
        .await?;
        let sent: usize = commands.cmd_iter().map(size_of_command).sum();
        let received: usize = replies.iter().map(size_of_reply).sum();
        self.peak_bytes = self.peak_bytes.max(sent + received);
        Ok(replies)
    }
}

fn size_of_command(command: &Cmd) -> usize {
    let sizes = command.args_iter().map(|argument| match argument {
        Arg::Simple(bytes) => bytes.len(),
        _ => 0,
    });
    sizes.sum()
}

fn size_of_reply(reply: &Reply) -> usize {
    match reply {
        Reply::BulkString(bytes) => bytes.len(),
        Reply::Array(items) | Reply::Set(items) => items.iter().map(size_of_reply).sum(),
        Reply::Map(entries) => entries.iter().map(|(_, value)| size_of_reply(value)).sum(),
        _ => 0,
    }
}
