//! [`Election`]: of the ordered consumers that share a subscription, one is active, and the others stand by.
//!
//! The order does not depend on this lease, so a consumer that loses it can finish the messages that it has. The lease
//! only stops consumers from waiting for each other's deliveries.

use std::time::Duration;

use inbox_core::{Acquired, ConsumerGroup, Inbox, Key, MessageId, Pending, Result, Transactions, for_consumers};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::options::POLL_INTERVAL;

const SHORTEST_LEASE: Duration = Duration::from_secs(1);
const LONGEST_LEASE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The store has not answered yet.
    Undecided,
    Active,
    StandingBy,
}

pub(crate) struct Election<S> {
    inbox: Inbox<S>,
    key: Key,
    lease: Duration,
    /// The fencing token, while this consumer is active.
    token: Option<i64>,
}

impl<S: Transactions> Election<S> {
    pub(crate) fn new(inbox: Inbox<S>, subscription: &str, ack_deadline: Option<Duration>) -> Result<Self> {
        let id = MessageId::from_parts([inbox.group().as_str(), subscription])?;
        Ok(Self {
            inbox,
            key: Key::new(ConsumerGroup::internal(), id),
            lease: ack_deadline
                .unwrap_or(LONGEST_LEASE)
                .clamp(SHORTEST_LEASE, LONGEST_LEASE),
            token: None,
        })
    }

    /// Keeps `role` up to date until `stop`, and then makes way for another consumer.
    pub(crate) async fn run(mut self, role: watch::Sender<Role>, stop: CancellationToken) {
        let inbox = self.inbox.clone();
        let Some(store) = inbox.store().pending() else { return };
        while !stop.is_cancelled() {
            match for_consumers::answer(&inbox, self.acquire_or_renew(store)).await {
                Ok(token) => {
                    self.token = token;
                    let now = if token.is_some() {
                        Role::Active
                    } else {
                        Role::StandingBy
                    };
                    log_change(inbox.group(), role.send_replace(now), now);
                }
                Err(error) if error.is_retryable() => tracing::debug!(%error, "cannot choose the active consumer"),
                Err(error) => tracing::warn!(error = format!("{error:#}"), "cannot choose the active consumer"),
            }
            let pause = if self.token.is_some() {
                self.lease / 3
            } else {
                POLL_INTERVAL
            };
            stop.run_until_cancelled(sleep(pause)).await;
        }
        if let Err(error) = for_consumers::answer(&inbox, self.resign(store)).await {
            tracing::debug!(%error, "cannot end the lease of the active consumer; it will expire");
        }
    }

    async fn acquire_or_renew(&self, store: &dyn Pending<Tx = S::Tx>) -> Result<Option<i64>> {
        if let Some(token) = self.token {
            return Ok(store.renew(&self.key, token, self.lease).await?.then_some(token));
        }
        Ok(match store.acquire(&self.key, self.lease).await? {
            Acquired::Leased(lease) => Some(lease.token),
            Acquired::InFlight(_) | Acquired::Duplicate(_) => None,
        })
    }

    async fn resign(&self, store: &dyn Pending<Tx = S::Tx>) -> Result<()> {
        let Some(token) = self.token else { return Ok(()) };
        let mut tx = self.inbox.store().begin().await?;
        store.settle(&mut tx, &self.key, token).await?;
        self.inbox.store().commit(tx).await
    }
}

fn log_change(group: &ConsumerGroup, before: Role, now: Role) {
    match (before, now) {
        (Role::Undecided, Role::StandingBy) => tracing::info!(%group, "another consumer is active; standing by"),
        (Role::Active, Role::StandingBy) => tracing::warn!(%group, "another consumer has taken over; standing by"),
        (Role::StandingBy, Role::Active) => tracing::info!(%group, "this consumer is active now"),
        _ => {}
    }
}
