//! Helpers around the application's NATS client, shared by the consumer and the publisher.

use std::sync::atomic::Ordering;
use std::time::Duration;

use async_nats::Client;
use async_nats::connection::State;
use async_nats::jetstream::{self, Context, ErrorCode};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

/// Timeout for JetStream API requests. We need our own, because the application may have disabled the client's.
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(4);

/// Delay before checking again that a stream or consumer is really missing. A server that is starting up responds
/// before it has loaded its streams.
pub(crate) const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// Identifies the client's connection at the start of a request, so that we can tell later whether the client has
/// reconnected since.
pub(crate) struct Connection<'a> {
    client: &'a Client,
    pub(crate) number: u64,
}

impl<'a> Connection<'a> {
    pub(crate) fn of(client: &'a Client) -> Self {
        let number = client.statistics().connects.load(Ordering::Relaxed);
        Self { client, number }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.client.connection_state() == State::Connected && Self::of(self.client).number == self.number
    }
}

/// Forces a reconnect when the JetStream API stops responding, or the server has [lost its
/// cluster](is_cluster_unavailable).
///
/// Waiting would not help. By default, async-nats takes minutes to notice a dead connection. The server may also have
/// rejected or removed the subscription on which the client receives responses, and the client subscribes again only
/// after a reconnect.
#[derive(Debug, Default)]
pub(crate) struct Reconnector {
    last: Mutex<Option<Instant>>,
}

impl Reconnector {
    /// Minimum interval between forced reconnects. Each one can make the application's other subscriptions miss
    /// messages.
    const INTERVAL: Duration = Duration::from_secs(10);

    /// Forces a reconnect, unless the `failed` connection has already been closed or replaced. A request lost on an
    /// earlier connection says nothing about the current one.
    pub(crate) async fn reconnect(&self, failed: Connection<'_>) {
        if failed.is_open() && self.start_reconnect_if_due() {
            tracing::info!("JetStream does not answer; connecting again");
            let _ = timeout(API_TIMEOUT, failed.client.force_reconnect()).await;
        }
    }

    fn start_reconnect_if_due(&self) -> bool {
        let mut last = self.last.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= Self::INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

/// Returns whether the error means that this server has lost contact with the majority of its cluster. Reconnecting to
/// another server may help.
pub(crate) fn is_cluster_unavailable(response: &jetstream::Error) -> bool {
    response.error_code() == ErrorCode::CLUSTER_NOT_AVAILABLE
}

/// Returns a context for the JetStream `domain` named in a publish ack. Returns `None` if the domain is empty or is the
/// connected server's own.
pub(crate) fn other_domain(context: &Context, domain: &str) -> Option<Context> {
    let client = context.client();
    let is_other = !domain.is_empty() && client.server_info().domain.as_deref() != Some(domain);
    is_other.then(|| jetstream::with_domain(client, domain))
}
