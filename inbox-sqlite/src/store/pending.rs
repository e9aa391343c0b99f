//! Implements [`Pending`]. Each method picks a connection, and clones its arguments if they must move to a blocking
//! thread.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::store::Due;
use inbox_core::{
    Acquired, ConsumerGroup, Key, KeyQueue, Lease, Pending, PendingChange, PendingCounts, PendingMessage, PendingState,
    Result, Revision, ScanPage, Scanned, SchemaVersion, Take, async_trait, to_ticks,
};

use super::{SqliteInbox, Work};
use crate::error;
use crate::pending::Messages;
use crate::pending::row::millis;
use crate::schema::MILLISECOND;
use crate::transaction::{HeldLease, SqliteTx};

// Each constant completes the error message "could not ...".
const TAKE: &str = "take due messages";
const RENEW: &str = "renew the lease";
const FAIL: &str = "record that the message failed";

#[async_trait]
impl Pending for SqliteInbox {
    async fn park_batch(&self, tx: &mut SqliteTx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
        let sql = &self.table.sql;
        messages
            .iter()
            .map(|&(message, delay)| sql.messages(tx, &message.group).park(message, delay))
            .collect()
    }

    async fn take_batch(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
        // Check for due messages on the reader first, so that an idle poll does not wait for the write lock, which
        // another consumer's handler may hold.
        let is_due = on_messages(group, |messages: Messages<'_>| messages.is_due());
        if !self.read(TAKE, is_due).await? {
            return Ok(Vec::new());
        }
        self.write(TAKE, on_messages(group, move |messages| messages.take(take)))
            .await
    }

    async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
        let id = key.id();
        let acquire = on_messages(key.group(), move |messages| messages.acquire(id, lease));
        self.write("acquire a lease on the message", acquire).await
    }

    async fn settle_batch(
        &self,
        tx: &mut SqliteTx,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        leases.iter().map(|lease| self.settle_one(tx, group, lease)).collect()
    }

    /// Renews leases, and returns whether each one is still valid.
    ///
    /// If another process holds the write lock, this call waits for the lock. If a handler's transaction in this
    /// store holds it, the call queues the renewals, and that transaction writes them when it ends.
    async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
        let millis = millis(duration);
        let held: Vec<HeldLease> = leases.iter().map(|lease| held(group, lease)).collect();
        let tx = tokio::select! {
            biased;
            Some(valid) = self.defer_renewals(&held, millis) => return Ok(valid),
            tx = self.lock() => tx?,
        };
        let renewals = Arc::clone(&self.renewals);
        self.write_in(tx, RENEW, move |_, tx| {
            held.iter().map(|lease| renewals.write(tx, lease, millis)).collect()
        })
        .await
    }

    async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool> {
        let id = key.id();
        let error = error.to_owned();
        let fail = on_messages(key.group(), move |messages| {
            messages.fail(id, token, &error, retry_after)
        });
        self.write(FAIL, fail).await
    }

    async fn replace(
        &self,
        tx: &mut SqliteTx,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        self.table.sql.messages(tx, key.group()).replace(key.id(), new)
    }

    async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
        let id = key.id();
        let error = error.to_owned();
        self.write(
            FAIL,
            on_messages(key.group(), move |messages| messages.block(id, token, &error)),
        )
        .await
    }

    async fn release_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<Vec<bool>> {
        self.give_back(group, leases, None, Duration::ZERO).await
    }

    async fn postpone_batch(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: &str,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        self.give_back(group, leases, Some(reason), delay).await
    }

    async fn blocked_keys(&self, tx: &mut SqliteTx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
        let blocked = self.table.sql.messages(tx, group).blocked_keys(keys);
        blocked.map_err(error::could_not("look up ordering keys"))
    }

    async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
        let id = key.id();
        let find = on_messages(key.group(), move |messages| messages.find(id));
        self.inspect("look up the pending message", find).await
    }

    async fn list_pending(
        &self,
        group: &ConsumerGroup,
        state: Option<PendingState>,
        after: Option<&PendingMessage>,
        limit: u32,
    ) -> Result<Vec<PendingMessage>> {
        let after = after.map(|after| (to_ticks(after.created_at, MILLISECOND), *after.message.id.as_bytes()));
        let list = on_messages(group, move |messages| messages.list(state, after, limit));
        self.inspect("list the pending messages", list).await
    }

    async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
        let count = on_messages(group, |messages: Messages<'_>| messages.count());
        self.inspect("count the pending messages", count).await
    }

    async fn bring_forward(
        &self,
        group: &ConsumerGroup,
        reason: &str,
        from: SystemTime,
        limit: u32,
    ) -> Result<Vec<SystemTime>> {
        let reason = reason.to_owned();
        // Finding the postponed messages may scan many unrelated rows, so do that on the reader connection, without
        // the write lock.
        let search = on_messages(group, move |messages| messages.find_postponed(&reason, from, limit));
        let found = self.read("look for postponed messages", search).await?;
        let times = found.iter().filter_map(|postponed| postponed.due).collect();
        if !found.is_empty() {
            let change = on_messages(group, move |messages| messages.bring_forward(&found));
            self.write("make postponed messages due", change).await?;
        }
        Ok(times)
    }

    async fn scan_pending(&self, group: &ConsumerGroup, page: ScanPage<'_>) -> Result<Vec<Scanned>> {
        let state = page.state.map(PendingState::as_str);
        let after = page.after.map_or(i64::MIN, |last| last.position);
        let scan = on_messages(group, move |messages| {
            messages.scan(state, after, page.limit, page.whole_below)
        });
        self.inspect("read the pending messages", scan).await
    }

    async fn change_batch(
        &self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Revision],
    ) -> Result<Vec<bool>> {
        let seen = messages.to_vec();
        let work = on_messages(group, move |stored| {
            seen.iter().map(|seen| stored.change(seen, change)).collect()
        });
        self.write("change the messages", work).await
    }

    async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
        let copy = repaired.clone();
        self.write(
            "repair the message",
            on_messages(&repaired.group, move |messages| messages.repair(&copy)),
        )
        .await
    }

    async fn queues(&self, group: &ConsumerGroup, ordering_key: Option<&str>, limit: u32) -> Result<Vec<KeyQueue>> {
        let ordering_key = ordering_key.map(str::to_owned);
        let find = on_messages(group, move |messages| messages.queues(ordering_key.as_deref(), limit));
        self.inspect("look up blocked ordering keys", find).await
    }
}

impl SqliteInbox {
    /// Like [`read`](Self::read), but fails on schema version 1. That version keeps dead letters in a separate table,
    /// so they would be missing from the result.
    async fn inspect<T: Send + 'static>(&self, what: &'static str, work: impl Work<T>) -> Result<T> {
        let read = self.read(what, |sql, connection| {
            Ok((sql.version(connection)?, work(sql, connection)?))
        });
        match read.await? {
            (Some(old @ SchemaVersion::V1), value) => old.require_current().map(|()| value),
            (_, value) => Ok(value),
        }
    }

    fn settle_one(&self, tx: &SqliteTx, group: &ConsumerGroup, lease: &Lease) -> Result<Option<PendingState>> {
        error::ensure_open(tx)?;
        let settled = self.table.sql.messages(tx, group).settle(lease);
        let state = settled.map_err(error::could_not("settle the message"))?;
        if state.is_some() {
            self.renewals.settled(held(group, lease));
        }
        Ok(state)
    }

    /// Releases leases, without counting an attempt against their messages. `reason` becomes each message's stored
    /// error text. If it is `None`, the text is unchanged.
    async fn give_back(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: Option<&str>,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        let leases = leases.to_vec();
        let reason = reason.map(str::to_owned);
        let release_all = on_messages(group, move |messages| {
            let release = |lease| messages.release(lease, reason.as_deref(), delay);
            leases.iter().map(release).collect()
        });
        self.write("release the leases", release_all).await
    }

    /// Renews leases without taking the write lock, for when a handler's transaction holds that lock.
    ///
    /// Waits until such a transaction is open, and queues the renewals for it to write when it ends. Returns whether
    /// each lease is still valid, or `None` if we could not check that.
    async fn defer_renewals(&self, leases: &[HeldLease], millis: i64) -> Option<Vec<bool>> {
        loop {
            let (transaction, valid) = if self.has_reader() {
                let open = self.renewals.wait_for_transaction(&[]).await?;
                (open, self.are_held(leases.to_vec()).await.ok()?)
            } else {
                // There is no second connection on which to check the leases. Wait until the transaction has deleted
                // their messages as finished, which only succeeds with a valid lease.
                (
                    self.renewals.wait_for_transaction(leases).await?,
                    vec![true; leases.len()],
                )
            };
            if self.renewals.defer(transaction, leases, millis) {
                return Some(valid);
            }
        }
    }

    async fn are_held(&self, leases: Vec<HeldLease>) -> Result<Vec<bool>> {
        self.read(RENEW, move |sql, connection| {
            let is_held = |(key, token): &HeldLease| sql.messages(connection, key.group()).is_held(key.id(), *token);
            leases.iter().map(is_held).collect()
        })
        .await
    }
}

/// Adapts a closure over a group's pending messages to the [`Work`] that `read` and `write` accept.
fn on_messages<T, W>(group: &ConsumerGroup, work: W) -> impl Work<T> + use<T, W>
where
    W: FnOnce(Messages<'_>) -> rusqlite::Result<T> + Send + 'static,
{
    let group = group.clone();
    move |sql, connection| work(sql.messages(connection, &group))
}

fn held(group: &ConsumerGroup, lease: &Lease) -> HeldLease {
    (Key::new(group.clone(), lease.id), lease.token)
}
