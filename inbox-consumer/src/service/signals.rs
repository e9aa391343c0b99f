//! [`Signals`]: the requests to stop a service.

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Signal {
    /// Ctrl-C.
    Interrupt,
    #[cfg_attr(windows, allow(dead_code, reason = "Windows has no SIGTERM"))]
    Terminate,
    /// The future passed to `Service::until` completed.
    Until,
}

pub(super) struct Signals(BoxStream<'static, Signal>);

impl Signals {
    pub(super) fn new(signals: impl stream::Stream<Item = Signal> + Send + 'static) -> Self {
        Self(signals.fuse().boxed())
    }

    /// Yields a single [`Signal::Until`] when `shutdown` completes.
    pub(super) fn from_future(shutdown: BoxFuture<'static, ()>) -> Self {
        Self::new(shutdown.map(|()| Signal::Until).into_stream())
    }

    /// Installs handlers for Ctrl-C and SIGTERM, which then no longer terminate the process.
    #[cfg(unix)]
    pub(super) fn from_os() -> std::io::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};

        let each = |kind, name: Signal| {
            signal(kind).map(|mut signal| stream::poll_fn(move |context| signal.poll_recv(context)).map(move |()| name))
        };
        Ok(Self::new(stream::select(
            each(SignalKind::interrupt(), Signal::Interrupt)?,
            each(SignalKind::terminate(), Signal::Terminate)?,
        )))
    }

    /// Installs a handler for Ctrl-C, which then no longer terminates the process.
    #[cfg(windows)]
    pub(super) fn from_os() -> std::io::Result<Self> {
        let mut signal = tokio::signal::windows::ctrl_c()?;
        let signals = stream::poll_fn(move |context| signal.poll_recv(context));
        Ok(Self::new(signals.map(|()| Signal::Interrupt)))
    }

    /// Cancel safe.
    pub(super) async fn next(&mut self) -> Signal {
        match self.0.next().await {
            Some(signal) => signal,
            None => std::future::pending().await,
        }
    }
}
