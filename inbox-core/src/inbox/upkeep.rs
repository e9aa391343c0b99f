//! Sets up and checks the store, and finds and deletes single records.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::checkpoints::warn_if_denied;
use crate::{Error, ErrorKind, Health, Inbox, MessageId, Record, Result, Upkeep};

impl<S: Upkeep> Inbox<S> {
    /// Creates the inbox's table if it does not exist, and migrates older data. You can call this at every start, even
    /// from several processes at once. See [`Upkeep::setup`].
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::setup`].
    pub async fn setup(&self) -> Result<()> {
        self.store.setup().await
    }

    /// Checks that messages can be claimed, and that the database's settings do not break [the exactly-once
    /// guarantee](crate#the-guarantee). Returns within two seconds, so you can call it from a readiness probe. See
    /// [`Upkeep::check`].
    ///
    /// If the store keeps [checkpoints](crate::Checkpoints), this also compares its clock with this machine's, which takes a
    /// tenth of a second. A difference of more than ten minutes is a fault. One of more than a minute, or another speed, is a
    /// warning.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Unavailable`] if the store does not answer, and the errors of [`Upkeep::check`].
    pub async fn check(&self) -> Result<Health> {
        const LIMIT: Duration = Duration::from_millis(1_900);
        let check = async {
            let mut health = self.store.check().await?;
            if health.is_healthy() {
                self.check_consumers(&mut health).await?;
            }
            Ok(health)
        };
        let deadline = Instant::now() + LIMIT;
        let mut health = timeout_at(deadline, check).await.unwrap_or_else(|_| {
            let message = format!("the store did not answer within {LIMIT:?}; check that the database is running");
            Err(Error::new(ErrorKind::Unavailable, message))
        })?;
        if health.is_healthy() {
            // The store has answered, so it is no outage if the time ends here.
            let _ = timeout_at(deadline, self.check_clock(&mut health)).await;
        }
        Ok(health)
    }

    /// Returns this group's record of a message, or `None` if there is no record.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::find`].
    pub async fn find(&self, id: MessageId) -> Result<Option<Record>> {
        self.store.find(&self.key(id)).await
    }

    /// Deletes this group's record of a message, so that the next delivery is processed again. Returns `false` if there
    /// was no record. Even then, no [checkpoint](crate::Checkpoint) skips the next delivery.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::forget`] and [`Checkpoints`](crate::Checkpoints). Repeat the call after an error, or
    /// if you have dropped its future.
    pub async fn forget(&self, id: MessageId) -> Result<bool> {
        // In this order, because consumers remove the mark of a message that has a record.
        let is_deleted = self.store.forget(&self.key(id)).await?;
        warn_if_denied(self.mark_forgotten(id).await)?;
        Ok(is_deleted)
    }
}
