//! [`Signals`]: the requests to stop a service.

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use inbox_core::{Error, ErrorKind, Result};

pub(super) struct Signals(BoxStream<'static, ()>);

impl Signals {
    /// Has one request.
    pub(super) fn of(shutdown: BoxFuture<'static, ()>) -> Self {
        Self(shutdown.into_stream().chain(stream::pending()).boxed())
    }

    /// From now on, Ctrl-C and SIGTERM no longer end the process by themselves.
    pub(super) fn of_the_process() -> Result<Self> {
        let text = "cannot listen for signals; give the service its shutdown with `until`";
        let signals = listen().map_err(|error| Error::new(ErrorKind::Unsupported, text).with_source(error))?;
        Ok(Self(signals.chain(stream::pending()).boxed()))
    }

    /// Cancel safe.
    pub(super) async fn next(&mut self) {
        self.0.next().await;
    }
}

#[cfg(unix)]
fn listen() -> std::io::Result<BoxStream<'static, ()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let each = |kind| signal(kind).map(|mut signal| stream::poll_fn(move |context| signal.poll_recv(context)));
    Ok(stream::select(each(SignalKind::interrupt())?, each(SignalKind::terminate())?).boxed())
}

#[cfg(windows)]
fn listen() -> std::io::Result<BoxStream<'static, ()>> {
    let mut signal = tokio::signal::windows::ctrl_c()?;
    Ok(stream::poll_fn(move |context| signal.poll_recv(context)).boxed())
}
