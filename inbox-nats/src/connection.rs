//! What the consumer and the publisher need beside the application's client.

use std::sync::atomic::Ordering;
use std::time::Duration;

use async_nats::Client;
use async_nats::connection::State;
use async_nats::jetstream::{self, Context, ErrorCode};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

/// The time limit for a request to JetStream's API. The application may have turned the client's own limit off.
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(4);

/// How long to wait before asking again whether something exists. A server that is starting answers before it has
/// loaded its streams.
pub(crate) const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// The connection that a client has when a request begins.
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

/// Replaces a connection on which JetStream's API does not answer, or whose server is [cut off](is_cut_off).
///
/// By default, async-nats notices a silent connection only after minutes. And if the server has refused or removed the
/// client's subscription for replies, the client subscribes again only on a new connection.
#[derive(Debug, Default)]
pub(crate) struct Reconnector {
    last: Mutex<Option<Instant>>,
}

impl Reconnector {
    /// The application's other subscriptions can miss messages in a reconnect, so keep them rare.
    const INTERVAL: Duration = Duration::from_secs(10);

    /// A request that was lost with an earlier connection says nothing about the present one.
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

/// Returns whether a server says that it has no contact with the majority of its cluster. Another server may have.
pub(crate) fn is_cluster_unavailable(response: &jetstream::Error) -> bool {
    response.error_code() == ErrorCode::CLUSTER_NOT_AVAILABLE
}

/// Returns a context for the domain that a confirmation names, unless it is that of the client's server.
pub(crate) fn other_domain(context: &Context, domain: &str) -> Option<Context> {
    let client = context.client();
    let is_other = !domain.is_empty() && client.server_info().domain.as_deref() != Some(domain);
    is_other.then(|| jetstream::with_domain(client, domain))
}
