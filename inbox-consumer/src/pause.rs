//! [`Pause`]: follows an operator's [pause](Inbox::pause) of the group in one shard.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::{self, meter};
use tokio::time::sleep;

use crate::outage::StoreHealth;
use crate::rows::INTERVAL_AFTER_REFUSAL;
use crate::store::AnyInbox;

const INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Pause {
    is_on: AtomicBool,
}

impl Pause {
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Asks the store, and returns when to do so again. Without an answer, everything stays as it is.
    pub(crate) async fn look(&self, inbox: &AnyInbox, health: &StoreHealth) -> Duration {
        let is_on = match for_consumers::is_paused(inbox).await {
            Ok(is_on) => is_on,
            Err(error) if error.is_retryable() => return INTERVAL,
            Err(_) => return INTERVAL_AFTER_REFUSAL,
        };
        health.answered();
        let group = inbox.group();
        match (self.is_on.swap(is_on, Ordering::Relaxed), is_on) {
            (false, true) => tracing::warn!(%group, "an operator has paused the group; `inbox resume` continues it"),
            (true, false) => tracing::info!(%group, "an operator has resumed the group"),
            _ => {}
        }
        INTERVAL
    }

    /// Looks regularly, in an endless loop.
    pub(crate) async fn keep_looking(self: Arc<Self>, inbox: AnyInbox, health: Arc<StoreHealth>) {
        let mut interval = INTERVAL;
        loop {
            let _gauge = self.is_on().then(|| meter::paused(inbox.group()));
            sleep(interval).await;
            interval = self.look(&inbox, &health).await;
        }
    }
}
