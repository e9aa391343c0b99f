//! [`Running`]: the tasks of a service's parts, and the order and the deadline of their stop.

use std::collections::HashMap;
use std::time::Duration;

use inbox_core::{BoxError, Error, ErrorKind, Result};
use tokio::task::{Id, JoinError, JoinSet};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::probes::Probes;
use crate::engine::options::YEAR;

/// How long relays may publish what the last requests and messages have sent. The next process publishes the rest.
const RELAY_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns how long the whole stop may take. Each part has the time that it was given, but these times do not add up.
pub(super) fn total_shutdown_timeout(probes: &Probes, server_timeout: Duration) -> Duration {
    probes.max_shutdown_timeout().max(server_timeout).min(YEAR) + RELAY_FLUSH_TIMEOUT
}

/// The parts stop in this order, so that those which create work end before those which do it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Consumer,
    Server,
    Relay,
    Task,
}

/// What the parts wait for.
#[derive(Default)]
pub(super) struct StopTokens {
    /// The shutdown has begun, and consumers stop.
    pub(super) shutdown: CancellationToken,
    pub(super) servers: CancellationToken,
    /// Relays stop when their outbox is empty.
    pub(super) idle_relays: CancellationToken,
    pub(super) relays: CancellationToken,
    pub(super) tasks: CancellationToken,
}

#[derive(Default)]
pub(super) struct Running {
    tasks: JoinSet<Result<()>>,
    parts: HashMap<Id, (String, Kind)>,
    pub(super) error: Option<Error>,
}

impl Running {
    pub(super) fn spawn(&mut self, name: String, kind: Kind, part: impl Future<Output = Result<()>> + Send + 'static) {
        self.parts.insert(self.tasks.spawn(part).id(), (name, kind));
    }

    /// Waits until a part ends by itself. Cancel safe.
    pub(super) async fn wait_for_first_exit(&mut self) {
        // Consumers and relays end without an error only if their own `until` says so.
        if let Some((part, Kind::Server | Kind::Task)) = self.join_one().await {
            tracing::warn!(
                part,
                "a part has returned, which stops the whole service; if its work can end, start it with `tokio::spawn` instead"
            );
        }
    }

    /// Stops the parts in order. Those that still run after `limit` end when this value is dropped.
    pub(super) async fn stop(&mut self, stops: &StopTokens, drain_time: Duration, limit: Duration) {
        let deadline = Instant::now() + limit;
        let in_order = async {
            stops.shutdown.cancel();
            let _ = timeout(drain_time, self.join_all(Kind::Server)).await;
            stops.servers.cancel();
            self.join_all(Kind::Server).await;
            self.join_all(Kind::Consumer).await;

            stops.idle_relays.cancel();
            // They also need time to return the other messages to the store.
            let publishing = RELAY_FLUSH_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
            let _ = timeout(publishing, self.join_all(Kind::Relay)).await;
            stops.relays.cancel();
            self.join_all(Kind::Relay).await;

            stops.tasks.cancel();
            self.join_all(Kind::Task).await;
        };
        if timeout_at(deadline, in_order).await.is_err() {
            let mut parts: Vec<_> = self.parts.values().map(|(name, _)| name).collect();
            parts.sort_unstable();
            tracing::warn!(
                ?limit,
                ?parts,
                "the shutdown takes too long; cancelling the remaining parts"
            );
        }
    }

    /// Cancel safe.
    async fn join_all(&mut self, kind: Kind) {
        while self.parts.values().any(|(_, part_kind)| *part_kind == kind) {
            self.join_one().await;
        }
    }

    /// Waits until a part has ended, and returns it unless it has failed. Cancel safe.
    async fn join_one(&mut self) -> Option<(String, Kind)> {
        let joined = self.tasks.join_next_with_id().await?;
        let id = joined.as_ref().map_or_else(JoinError::id, |(id, _)| *id);
        let (part, kind) = self.parts.remove(&id)?;
        let ended = joined.map_or_else(
            |panic| Err(failure(format!("the {part} has panicked"), panic)),
            |(_, ended)| ended,
        );
        if let Err(error) = ended {
            tracing::error!(part, error = format!("{error:#}"), "a part of the service has failed");
            self.error.get_or_insert(error);
            return None;
        }
        tracing::info!(part, "a part of the service has ended");
        Some((part, kind))
    }
}

pub(super) fn failure(text: String, cause: impl Into<BoxError>) -> Error {
    Error::new(ErrorKind::Handler, text).with_source(cause)
}
