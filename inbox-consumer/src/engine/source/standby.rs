//! [`Election`]: elects the one consumer that fetches from a subscription. The others stand by.
//!
//! With some brokers, consumers that share a subscription and need messages in order would keep blocking each other.
//! They therefore compete for a lease in the store, and only the holder fetches.
//!
//! The lease is only an optimization, and message order is safe without it. A consumer that loses the lease can still
//! finish the messages that it has fetched.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::store::internal::lease_of;
use inbox_core::{ConsumerGroup, ErrorKind, Key, MessageId, Pending, Result, Transactions};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::engine::candidate::Candidate;
use crate::engine::outage::{BrokerHealth, StoreHealth, is_fatal};
use crate::engine::parts::Shard;
use crate::engine::store::{AnyInbox, AnyTx, begin_own, with_store_timeout};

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
    key: Key,
    lease: Duration,
    candidate: Candidate,
    /// The fencing token, while this consumer is active.
    token: Option<i64>,
}

impl Election {
    pub(crate) fn new(shard: &Shard, subscription: &str, ack_deadline: Option<Duration>) -> Result<Self> {
        let inbox = shard.inbox.clone();
        let id = MessageId::from_parts([inbox.group().as_str(), subscription])?;
        Ok(Self {
            inbox,
            health: Arc::clone(&shard.health),
            key: Key::new(ConsumerGroup::internal(), id),
            lease: ack_deadline.unwrap_or(MAX_LEASE).clamp(MIN_LEASE, MAX_LEASE),
            candidate: Candidate::new(MAX_LEASE),
            token: None,
        })
    }

    /// Keeps `role` up to date until `stop` is cancelled or a fatal error occurs, then gives up the lease so that
    /// another consumer can take over.
    pub(crate) async fn run(
        mut self,
        role: watch::Sender<Result<Role>>,
        broker: Arc<BrokerHealth>,
        stop: CancellationToken,
    ) {
        let inbox = self.inbox.clone();
        let health = Arc::clone(&self.health);
        let Some(store) = inbox.store().pending() else { return };
        let (mut has_worked, mut outage) = (false, None);
        let mut active_since = Instant::now();
        while !stop.is_cancelled() {
            if self.token.is_some() && broker.fetch_outage_duration().min(active_since.elapsed()) > self.lease {
                tracing::warn!(
                    code = "standby_broker_unreachable",
                    group = %inbox.group(),
                    help = "Only one instance consumes at a time, to keep messages in order. Check the broker and this \
                            instance's connection to it; the `broker_unavailable` warning has the error.",
                    "this instance cannot reach the broker, so it lets a standby instance consume instead; messages \
                     are delayed but not lost"
                );
                drop(role.send_replace(Ok(Role::StandingBy)));
                self.resign(store).await;
                stop.run_until_cancelled(sleep(3 * POLL_INTERVAL)).await;
                continue;
            }
            let request = Box::pin(with_store_timeout(&inbox, self.acquire_or_renew(store)));
            let result = health.watch(request, &mut outage).await;
            match result {
                Ok(token) => {
                    has_worked = true;
                    if self.token.is_none() {
                        active_since = Instant::now();
                    }
                    self.token = token;
                    let new_role = if token.is_some() {
                        Role::Active
                    } else {
                        Role::StandingBy
                    };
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
            let delay = if self.token.is_some() {
                self.lease / 3
            } else {
                POLL_INTERVAL
            };
            stop.run_until_cancelled(sleep(delay)).await;
        }
        self.resign(store).await;
    }

    async fn acquire_or_renew(&mut self, store: &dyn Pending<Tx = AnyTx>) -> Result<Option<i64>> {
        if let Some(token) = self.token {
            let leases = [lease_of(&self.key, token)];
            let renewed = store.renew_batch(self.key.group(), &leases, self.lease).await?;
            return Ok((renewed == [true]).then_some(token));
        }
        self.candidate.acquire(store, &self.key, self.lease).await
    }

    async fn resign(&mut self, store: &dyn Pending<Tx = AnyTx>) {
        let Some(token) = self.token.take() else { return };
        let delete = async {
            let mut tx = begin_own(&self.inbox).await?;
            let leases = [lease_of(&self.key, token)];
            store.settle_batch(&mut tx, self.key.group(), &leases).await?;
            self.inbox.store().commit(tx).await
        };
        if let Err(error) = with_store_timeout(&self.inbox, delete).await {
            tracing::debug!(%error, "cannot end the lease of the active consumer; it will expire");
        }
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
