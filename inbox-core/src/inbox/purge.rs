//! Deletes old records.

use std::time::Duration;

use tokio::time::Instant;

use crate::{Error, ErrorKind, Inbox, Purge, Purged, Result, RetryPolicy, Upkeep, meter};

impl<S: Upkeep> Inbox<S> {
    /// Deletes this group's records that are older than `older_than`, and returns the number of deleted records. To do
    /// this regularly, use [`purge_every`](Self::purge_every).
    ///
    /// See [`Purge::older_than`](field@Purge::older_than) for how long to keep records. The records are deleted in small
    /// steps, so consumers can claim messages at the same time. If you drop the future, finished steps are not undone.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `older_than` is zero. That would delete all records, and redelivered
    /// messages would be processed again. If this is what you want, pass [`Purge::everything`] to
    /// [`purge_with`](Self::purge_with).
    ///
    /// Also returns the errors of [`Upkeep::purge`]. Records that were deleted before the error stay deleted.
    pub async fn purge(&self, older_than: Duration) -> Result<u64> {
        self.purge_with(Purge::older_than(older_than), |_| ()).await
    }

    /// Returns the number of records that [`purge`](Self::purge) would delete now.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::count_old`].
    pub async fn count_old(&self, older_than: Duration) -> Result<u64> {
        self.store.count_old(&self.group, older_than).await
    }

    /// Like [`purge`](Self::purge), with more options. Calls `progress` after each step with the totals so far.
    ///
    /// If `purge` has no group, it applies to this inbox's own group.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`purge`](Self::purge).
    pub async fn purge_with(&self, purge: Purge, mut progress: impl FnMut(Purged)) -> Result<u64> {
        let purge = self.checked(purge)?;
        let mut removed = 0;
        loop {
            let step = self.purge_step(&purge).await?;
            removed += step.removed;
            progress(Purged::new(removed, step.more));
            if !step.more {
                return Ok(removed);
            }
        }
    }

    /// Deletes old records regularly. Returns a future that purges about every `interval` until you drop it.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use inbox_core::{Inbox, MemoryInbox, Purge};
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// # let inbox = Inbox::new(MemoryInbox::new(), "billing")?;
    /// const HOUR: Duration = Duration::from_secs(60 * 60);
    /// tokio::spawn(inbox.purge_every(HOUR, Purge::older_than(30 * 24 * HOUR))?);
    /// # Ok(()) }
    /// ```
    ///
    /// Every process can do this, because several purges can run at the same time. Each pause has a random length, from
    /// half of `interval` to all of it, so that processes do not purge together. The future also pauses after each
    /// step, and so uses the database for at most a tenth of the time. It logs errors and tries again after the next
    /// pause.
    ///
    /// A store whose records expire, such as Redis, then keeps them at least as long as `purge` does.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `purge` would delete all records, like [`purge`](Self::purge).
    pub fn purge_every(&self, interval: Duration, purge: Purge) -> Result<impl Future<Output = ()> + Send + use<S>> {
        let (inbox, purge) = (self.clone(), self.checked(purge)?);
        let interval = interval.max(Duration::from_secs(1));
        let pauses = RetryPolicy::never().with_pauses(interval / 2, interval / 2);
        Ok(async move {
            let group = purge.group.as_ref().unwrap_or(inbox.group());
            loop {
                if let Err(error) = inbox.store.keep_records_for(group, purge.older_than).await {
                    tracing::warn!(%group, error = format!("{error:#}"), "cannot set the retention; trying again later");
                }
                tokio::time::sleep(pauses.pause_after(1)).await;
                // If a purge takes longer, the next one continues. So a connection that hangs does not stop purging.
                if let Ok(Err(error)) = tokio::time::timeout(interval, inbox.purge_slowly(&purge)).await {
                    let error = format!("{error:#}");
                    tracing::warn!(%group, error, "cannot delete old records; trying again later");
                }
            }
        })
    }

    async fn purge_slowly(&self, purge: &Purge) -> Result<()> {
        loop {
            let started = Instant::now();
            if !self.purge_step(purge).await?.more {
                return Ok(());
            }
            tokio::time::sleep(9 * started.elapsed().max(Duration::from_millis(1))).await;
        }
    }

    async fn purge_step(&self, purge: &Purge) -> Result<Purged> {
        let mut step = self.store.purge(purge).await?;
        // If a step deletes nothing, the remaining old records are locked. The next purge deletes them.
        step.more &= step.removed > 0;
        meter::purged(purge.group.as_ref().unwrap_or(&self.group), step.removed);
        Ok(step)
    }

    /// Selects this inbox's group if `purge` has no group. Returns an error if `purge` would delete all records.
    fn checked(&self, mut purge: Purge) -> Result<Purge> {
        if purge.older_than.is_zero() && !purge.everything {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "a retention of zero would delete all records, and redelivered messages would be processed again; keep \
                 records for longer than the broker can redeliver a message, or use `Purge::everything`",
            ));
        }
        purge.group.get_or_insert_with(|| self.group.clone());
        Ok(purge)
    }
}
