//! [`Running`]: tracks a service's spawned tasks, and stops them in order within a deadline.

use std::collections::HashMap;
use std::time::Duration;

use inbox_core::{BoxError, Error, ErrorKind, Result};
use tokio::task::{Id, JoinError, JoinSet};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::probes::Probes;
use crate::engine::options::YEAR;

/// How long relays may keep publishing after servers and consumers have stopped. Anything left stays in the outbox for
/// the next process.
const RELAY_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the timeout for the whole shutdown. The individual timeouts run concurrently, so we use their maximum, not
/// their sum.
pub(super) fn total_shutdown_timeout(probes: &Probes, server_timeout: Duration) -> Duration {
    probes.max_shutdown_timeout().max(server_timeout).min(YEAR) + RELAY_FLUSH_TIMEOUT
}

/// The kinds of service parts, in shutdown order. Relays stop after consumers and servers, so that they can still
/// publish the last messages that those parts wrote to the outbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Consumer,
    Server,
    Relay,
    Task,
}

/// The cancellation tokens that trigger each shutdown phase.
#[derive(Default)]
pub(super) struct StopTokens {
    /// Cancelled when shutdown begins. Stops the consumers.
    pub(super) shutdown: CancellationToken,
    pub(super) servers: CancellationToken,
    /// Tells relays to stop as soon as their outbox is empty.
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

    /// Waits until any part of the service exits without being asked to. Cancel safe.
    pub(super) async fn wait_for_first_exit(&mut self) {
        // Warn only for servers and tasks. A consumer or relay exits cleanly only if its own `until` future completed,
        // which is intentional.
        if let Some((part, Kind::Server | Kind::Task)) = self.join_one().await {
            tracing::warn!(
                code = "service_task_exited",
                part,
                help = "`part` names the task; check why it returned, and restart the service. Tasks added to \
                        `Service` must run until shutdown, so use `tokio::spawn` for work that can finish.",
                "a service task or server returned, so the whole service is shutting down; no messages are lost"
            );
        }
    }

    /// Stops the service's parts in order. Any that are still running after `limit` are aborted when `self` is dropped.
    pub(super) async fn stop(&mut self, stops: &StopTokens, drain_time: Duration, limit: Duration) {
        let deadline = Instant::now() + limit;
        let in_order = async {
            stops.shutdown.cancel();
            let _ = timeout(drain_time, self.join_all(Kind::Server)).await;
            stops.servers.cancel();
            self.join_all(Kind::Server).await;
            self.join_all(Kind::Consumer).await;

            stops.idle_relays.cancel();
            // Use at most half of the remaining time for publishing. A relay needs the rest to release its leases on
            // the messages that it has dequeued but not published.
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
                code = "service_shutdown_timed_out",
                ?limit,
                ?parts,
                help = "`parts` lists the tasks. If this happens on every deployment, shorten the handlers or raise \
                        the shutdown timeout.",
                "shutdown timed out, so the remaining tasks are canceled; unfinished messages will be processed by \
                 another instance"
            );
        }
    }

    /// Cancel safe.
    async fn join_all(&mut self, kind: Kind) {
        while self.parts.values().any(|(_, part_kind)| *part_kind == kind) {
            self.join_one().await;
        }
    }

    /// Waits for the next part to exit, and returns its name and kind. If that part failed, returns `None` and keeps
    /// the first such error in `self.error`. Also returns `None` if no parts remain. Cancel safe.
    async fn join_one(&mut self) -> Option<(String, Kind)> {
        let joined = self.tasks.join_next_with_id().await?;
        let id = joined.as_ref().map_or_else(JoinError::id, |(id, _)| *id);
        let (part, kind) = self.parts.remove(&id)?;
        let ended = joined.map_or_else(
            |panic| Err(failure(format!("the {part} has panicked"), panic)),
            |(_, ended)| ended,
        );
        if let Err(error) = ended {
            tracing::error!(
                code = "service_task_failed",
                part,
                error = format!("{error:#}"),
                help = "`part` names the component. Fix the cause in `error`, and follow any advice there before you \
                        restart.",
                "a service component failed, so the service is shutting down; unfinished messages will be processed by \
                 another instance"
            );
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
