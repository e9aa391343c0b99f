//! Intercepts the bytes that the server sends before lapin, the AMQP client, parses them.
//!
//! A [`Filter`] reads those bytes to work around three limitations of lapin, and saves its findings in [`Observed`]:
//!
//! - lapin closes the connection when it cannot decode a message, but RabbitMQ accepts such messages and keeps
//!   redelivering them. The filter removes the undecodable parts and saves them.
//! - lapin does not expose the server version. The filter reads it from the handshake.
//! - lapin reports a cancelled subscription only after all prefetched messages have been read. The filter notices the
//!   cancellation immediately.

mod filter;
mod reactor;
pub(crate) mod version;

use std::collections::VecDeque;
use std::io::{self, Read};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_rs::Runtime;
use async_rs::traits::Reactor;
use futures_util::io::{AsyncRead, AsyncWrite};
use lapin::tcp::{AMQPUriTcpExt, OwnedTLSConfig};
use lapin::uri::AMQPUri;
use lapin::{AsyncTcpStream, Connection, ConnectionProperties};
use tokio::time::timeout;

use self::filter::Filter;
pub(crate) use self::filter::Observed;

/// Connects like [`Connection::connect_uri_with_config`], but passes incoming bytes through a [`Filter`].
pub(crate) async fn connect(
    node: AMQPUri,
    properties: ConnectionProperties,
    tls: OwnedTLSConfig,
    observed: Arc<Observed>,
) -> lapin::Result<Connection> {
    let sockets = Runtime::tokio_current();
    let open = async move |node: AMQPUri, _| {
        let limit = node.query.connection_timeout().unwrap_or(Duration::MAX);
        let socket = timeout(limit, node.connect_with_config_async(tls.as_ref(), &sockets)).await;
        // `Plain` does not disable TLS. It only stops lapin from adding a second TLS layer: `socket` already handles
        // TLS, so that the filter sees decrypted bytes.
        Ok(AsyncTcpStream::Plain(FilteredSocket {
            socket: socket.map_err(io::Error::from)??,
            filter: Filter::new(Arc::clone(&observed)),
            output: VecDeque::new(),
        }))
    };
    Connection::connector(node, reactor::runtime(), open, properties).await
}

/// A socket whose input is filtered.
struct FilteredSocket {
    socket: AsyncTcpStream<<async_rs::Tokio as Reactor>::TcpStream>,
    filter: Filter,
    /// Filtered bytes that lapin has not read yet.
    output: VecDeque<u8>,
}

impl AsyncRead for FilteredSocket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let wire = self.get_mut();
        while wire.output.is_empty() {
            match ready!(Pin::new(&mut wire.socket).poll_read(context, buffer))? {
                0 => break,
                read => wire.filter.pass(&buffer[..read], &mut wire.output),
            }
        }
        Poll::Ready(wire.output.read(buffer))
    }
}

impl AsyncWrite for FilteredSocket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_close(context)
    }
}
