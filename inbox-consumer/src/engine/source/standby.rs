//! [`Election`]: elects the one consumer that fetches from a subscription. The others stand by.
//!
//! With some brokers, consumers that share a subscription and need messages in order would keep blocking each other.
//! They therefore compete for a lease in the store, and only the holder fetches.
//!
//! The lease is only an optimization, and message order is safe without it. A consumer that loses the lease can still
//! finish the messages that it has fetched.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::{ConsumerGroup, ErrorKind, MessageId, Result};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::engine::leader_lease::LeaderLease;
use crate::engine::outage::{BrokerHealth, StoreHealth, is_fatal};
use crate::engine::parts::Shard;
use crate::engine::store::AnyInbox;

/// How often a standby consumer tries to acquire the lease.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const MIN_LEASE: Duration = Duration::from_secs(1);
const MAX_LEASE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The store has not responded yet.
    Undecided,
    Active,
    StandingBy,
}

pub(crate) struct Election {
    inbox: AnyInbox,
    health: Arc<StoreHealth>,
    role_id: MessageId,
    duration: Duration,
}

impl Election {
    pub(crate) fn new(shard: &Shard, subscription: &str, ack_deadline: Option<Duration>) -> Result<Self> {
        Ok(Self {
            inbox: shard.inbox.clone(),
            health: Arc::clone(&shard.health),
            role_id: MessageId::from_parts([shard.inbox.group().as_str(), subscription])?,
            duration: ack_deadline.unwrap_or(MAX_LEASE).clamp(MIN_LEASE, MAX_LEASE),
        })
    }

    /// Keeps `role` up to date until `stop` is cancelled or a fatal error occurs, then gives up the lease so that
    /// another consumer can take over.
    pub(crate) async fn run(
        self,
        role: watch::Sender<Result<Role>>,
        broker: Arc<BrokerHealth>,
        stop: CancellationToken,
    ) {
        let Self { inbox, health, .. } = &self;
        let Some(mut lease) = LeaderLease::new(inbox, self.role_id, self.duration, MAX_LEASE) else {
            return;
        };
        let (mut has_worked, mut outage) = (false, None);
        let mut active_since = Instant::now();
        while !stop.is_cancelled() {
            if lease.is_held() && broker.fetch_outage_duration().min(active_since.elapsed()) > self.duration {
                tracing::warn!(
                    code = "standby_broker_unreachable",
                    group = %inbox.group(),
                    help = "Only one instance consumes at a time, to keep messages in order. Check the broker and this \
                            instance's connection to it; the `broker_unavailable` warning has the error.",
                    "this instance cannot reach the broker, so it lets a standby instance consume instead; messages \
                     are delayed but not lost"
                );
                drop(role.send_replace(Ok(Role::StandingBy)));
                lease.resign().await;
                stop.run_until_cancelled(sleep(3 * POLL_INTERVAL)).await;
                continue;
            }
            let was_held = lease.is_held();
            let request = Box::pin(lease.acquire_or_renew());
            let result = health.watch(request, &mut outage).await;
            match result {
                Ok(is_held) => {
                    has_worked = true;
                    if !was_held {
                        active_since = Instant::now();
                    }
                    let new_role = if is_held { Role::Active } else { Role::StandingBy };
                    log_change(
                        inbox.group(),
                        role.send_replace(Ok(new_role)).unwrap_or(new_role),
                        new_role,
                    );
                }
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                Err(error) if !is_fatal(&error, has_worked) => outage = Some(health.report_request_failure(&error)),
                Err(error) => {
                    drop(role.send_replace(Err(error)));
                    break;
                }
            }
            let delay = if lease.is_held() {
                lease.renewal_interval()
            } else {
                POLL_INTERVAL
            };
            stop.run_until_cancelled(sleep(delay)).await;
        }
        lease.resign().await;
    }
}

fn log_change(group: &ConsumerGroup, old_role: Role, new_role: Role) {
    match (old_role, new_role) {
        (Role::Undecided, Role::StandingBy) => tracing::info!(%group, "another consumer is active; standing by"),
        (Role::Active, Role::StandingBy) => tracing::warn!(
            code = "standby_taken_over",
            %group,
            help = "Only one instance consumes at a time, to keep messages in order. No action is needed unless this \
                    happens often. If it does, check whether this process froze or the database was slow.",
            "another instance took over as the active consumer; this instance is now on standby, and no messages are \
             lost"
        ),
        (Role::StandingBy, Role::Active) => tracing::info!(%group, "this consumer is active now"),
        _ => {}
    }
}
