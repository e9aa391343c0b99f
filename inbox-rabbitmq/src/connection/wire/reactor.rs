//! Lets lapin, the AMQP client, use our own socket type, [`FilteredSocket`]. lapin takes the socket type from its async
//! runtime's `Reactor` trait, so we wrap tokio in a runtime that names our type.

use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use async_rs::traits::Reactor;
use async_rs::util::RuntimeParts;
use async_rs::{Runtime, Tokio};
use futures_util::Stream;
use futures_util::io::{AsyncRead, AsyncWrite};

use super::FilteredSocket;

pub(super) fn runtime() -> Runtime<RuntimeParts<Tokio, TimerReactor>> {
    Runtime::new(RuntimeParts::new(Tokio::current(), TimerReactor(Tokio::current())))
}

/// A reactor that only provides timers. It never opens sockets, because [`connect`](super::connect) supplies them.
#[derive(Debug, Clone)]
pub(super) struct TimerReactor(Tokio);

impl Reactor for TimerReactor {
    type TcpStream = FilteredSocket;
    type Sleep = <Tokio as Reactor>::Sleep;

    fn sleep(&self, duration: Duration) -> Self::Sleep {
        self.0.sleep(duration)
    }

    fn interval(&self, duration: Duration) -> impl Stream<Item = Instant> + Send + 'static {
        self.0.interval(duration)
    }

    fn register<H>(&self, _: H) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
        Err::<FilteredSocket, _>(io::ErrorKind::Unsupported.into())
    }

    fn tcp_connect_addr(&self, _: SocketAddr) -> impl Future<Output = io::Result<FilteredSocket>> + Send + 'static {
        ready(Err(io::ErrorKind::Unsupported.into()))
    }
}
