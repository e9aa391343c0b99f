//! Step 2: pending messages. With them, users get retries, dead letters, leases, ordering keys and the outbox.
//!
//! All rules are in the documentation of [`Pending`]. Read `row` and `rows` first, for the tables, then this file, and
//! then `take` and `renewals`.
//!
//! Each method here reads a row, decides, and writes it. That is correct only because redb has a single writer. If your
//! database allows several, put the condition into the write: `UPDATE .. WHERE token = ?`.

mod renewals;
pub(crate) mod row;
mod rows;
mod take;

use std::time::Duration;

use inbox_core::{
    Acquired, ConsumerGroup, EnqueueIn, Enqueued, Error, InFlight, Key, Lease, Message, Pending, PendingChange,
    PendingCounts, PendingMessage, PendingState, Result, Revision, ScanPage, Scanned, Take, async_trait, to_ticks,
};
use redb::{ReadableTable, WriteTransaction};

pub(crate) use self::renewals::Renewals;
use self::row::{CONTENTS, ROWS, Row};
pub(crate) use self::rows::{BY_TIME, Rows};
use crate::step1_required::{DbResult, MICROSECOND, RECORDS, claim, failed, id_of, processed};
use crate::{RedbInbox, RedbTx, step4_operators, step5_speed};

#[async_trait]
impl Pending for RedbInbox {
    // A consumer hands over a message that has failed. It commits the row together with the claim, and then
    // acknowledges the message.
    async fn park(&self, tx: &mut RedbTx, message: &PendingMessage, delay: Duration) -> Result<bool> {
        park(self, tx, message, delay).map_err(failed)
    }

    async fn blocked_keys(&self, tx: &mut RedbTx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
        let rows = Rows::open(self, tx).map_err(failed)?;
        let mut blocked = Vec::new();
        for key in keys {
            if !rows.queue(group, key, 1).map_err(failed)?.is_empty() {
                blocked.push(key.clone());
            }
        }
        Ok(blocked)
    }

    async fn take(&self, group: &ConsumerGroup, limit: u32, lease: Duration) -> Result<Vec<PendingMessage>> {
        self.take_batch(group, Take::new(limit, lease)).await
    }

    async fn take_batch(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
        // Step 5
        if !self.read(|tx| step5_speed::has_due_messages(tx, group, self.now()))? {
            return Ok(Vec::new());
        }
        self.change_rows(|rows| take::take(rows, group, take)).await
    }

    // With several writers, write the lease first, and then look for the record in a statement that sees new commits.
    // Otherwise, the previous holder can commit in between.
    async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
        self.write(|tx| {
            let id = id_of(key.group(), key.id());
            if let Some(record) = tx.open_table(RECORDS)?.get(id)? {
                return Ok(Acquired::Duplicate(processed(record.value())));
            }
            let mut rows = Rows::open(self, tx)?;
            let mut row = match rows.get(id)? {
                Some(row) if !row.is_due(rows.now) => return Ok(Acquired::InFlight(InFlight::new())),
                Some(row) => row,
                None => {
                    let message = Message::new(key.id(), []);
                    rows.new_row(PendingMessage::new(key.group().clone(), message, PendingState::Leased))?
                }
            };
            rows.lease(&mut row, lease)?;
            Ok(Acquired::Leased(row.pending.message.lease()))
        })
        .await
    }

    // This is where the guarantee comes from: the row is deleted in the transaction of the effects, and only by the holder
    // of its current token. With several writers, the delete must also keep others from taking the row until `tx` ends.
    async fn settle(&self, tx: &mut RedbTx, key: &Key, token: i64) -> Result<Option<PendingState>> {
        let settle = || -> DbResult<_> {
            let (mut rows, id) = (Rows::open(self, tx)?, id_of(key.group(), key.id()));
            let Some(row) = rows.get(id)?.filter(|row| row.is_held_with(token)) else {
                return Ok(None);
            };
            rows.delete(id)?;
            // The record is from when the message was parked. Its retention must count from now.
            let mut records = tx.open_table(RECORDS)?;
            let record = records.get(id)?.map(|record| record.value());
            if let Some((_, fingerprint)) = record {
                records.insert(id, (to_ticks(rows.now, MICROSECOND), fingerprint))?;
            }
            Ok(Some(row.pending.state))
        };
        settle().map_err(failed)
    }

    async fn renew(&self, key: &Key, token: i64, lease: Duration) -> Result<bool> {
        renewals::renew(self, key, token, lease).await
    }

    async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool> {
        let end = retry_after.map_or(End::Dead(error), |pause| End::Failed(error, pause));
        self.change_rows(|rows| end_lease(rows, key, token, end)).await
    }

    async fn release(&self, key: &Key, token: i64) -> Result<bool> {
        self.change_rows(|rows| end_lease(rows, key, token, End::Released))
            .await
    }

    // The next three methods are optional. They are two more ways in which a lease ends.

    fn can_block_keys(&self) -> bool {
        true
    }

    async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
        self.change_rows(|rows| end_lease(rows, key, token, End::Blocking(error)))
            .await
    }

    async fn postpone_batch(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: &str,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        self.change_rows(|rows| end_leases(rows, group, leases, End::Postponed(reason, delay)))
            .await
    }

    // Operators look at dead letters, and retry or discard them.

    async fn retry(&self, key: &Key) -> Result<bool> {
        self.change_rows(|rows| change(rows, key, PendingChange::Retry, |_| true))
            .await
    }

    async fn discard(&self, key: &Key) -> Result<bool> {
        self.change_rows(|rows| change(rows, key, PendingChange::Discard, |_| true))
            .await
    }

    async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
        self.read(|tx| {
            let Some(mut row) = row::get(&tx.open_table(ROWS)?, id_of(key.group(), key.id()))? else {
                return Ok(None);
            };
            self.renewals.apply(&mut row);
            row.with_content(&tx.open_table(CONTENTS)?).map(Some)
        })
    }

    async fn list_pending(
        &self,
        group: &ConsumerGroup,
        state: Option<PendingState>,
        after: Option<&PendingMessage>,
        limit: u32,
    ) -> Result<Vec<PendingMessage>> {
        let order = |pending: &PendingMessage| (pending.created_at, pending.message.id);
        let mut page: Vec<_> = self
            .all_rows(group, state)?
            .into_iter()
            .map(|row| row.pending)
            .collect();
        page.retain(|pending| Some(order(pending)) > after.map(order));
        page.sort_by_key(order);
        page.truncate(limit as usize);
        Ok(page)
    }

    async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
        let (rows, mut counts) = (self.all_rows(group, None)?, PendingCounts::default());
        for state in PendingState::ALL {
            let rows = rows.iter().filter(|row| row.pending.state == state);
            let oldest = rows.clone().map(|row| row.pending.created_at).min();
            counts.set(state, rows.count() as u64, oldest);
        }
        Ok(counts)
    }

    // Step 4

    async fn scan_pending(&self, group: &ConsumerGroup, page: ScanPage<'_>) -> Result<Vec<Scanned>> {
        Ok(step4_operators::scan(self.all_rows(group, page.state)?, page))
    }

    async fn change_batch(&self, group: &ConsumerGroup, change: PendingChange, seen: &[Revision]) -> Result<Vec<bool>> {
        self.change_rows(|rows| step4_operators::change_batch(rows, group, change, seen))
            .await
    }

    async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
        self.change_rows(|rows| step4_operators::repair(rows, repaired)).await
    }

    // Step 5

    async fn release_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<Vec<bool>> {
        self.change_rows(|rows| end_leases(rows, group, leases, End::Released))
            .await
    }
}

impl RedbInbox {
    /// Methods without the parameter `tx` commit before they return.
    async fn change_rows<T>(&self, work: impl FnOnce(&mut Rows) -> DbResult<T>) -> Result<T> {
        self.write(|tx| work(&mut Rows::open(self, tx)?)).await
    }

    /// Only operators need this, so it has no index. Add one if your groups have many pending messages.
    fn all_rows(&self, group: &ConsumerGroup, state: Option<PendingState>) -> Result<Vec<Row>> {
        let mut rows = self.read(|tx| row::of_group(&tx.open_table(ROWS)?, group))?;
        rows.retain(|row| state.is_none_or(|state| state == row.pending.state));
        for row in &mut rows {
            self.renewals.apply(row);
        }
        Ok(rows)
    }
}

fn park(store: &RedbInbox, tx: &WriteTransaction, message: &PendingMessage, delay: Duration) -> DbResult<bool> {
    let mut rows = Rows::open(store, tx)?;
    let previous = rows.get(id_of(&message.group, message.message.id))?;
    if previous.is_some_and(|row| row.is_held() && !row.is_due(rows.now)) {
        return Ok(false);
    }
    let mut row = rows.new_row(message.clone())?;
    let is_dead = message.state == PendingState::Dead;
    row.pending.available_at = (!is_dead).then(|| row::later(rows.now, delay));
    row.pending.blocks_key &= is_dead && message.ordering_key.is_some();
    // First, because it can be too large.
    rows.put_content(message)?;
    rows.put(&row)?;
    Ok(true)
}

/// How an attempt ends if it does not settle its message. The texts are errors.
#[derive(Clone, Copy)]
enum End<'a> {
    Released,
    Postponed(&'a str, Duration),
    Failed(&'a str, Duration),
    Dead(&'a str),
    Blocking(&'a str),
}

/// Returns `false` if the lease is lost.
fn end_lease(rows: &mut Rows, key: &Key, token: i64, end: End) -> DbResult<bool> {
    let row = rows.get(id_of(key.group(), key.id()))?;
    let Some(mut row) = row.filter(|row| row.is_held_with(token)) else {
        return Ok(false);
    };
    let pending = &mut row.pending;
    let (error, pause) = match end {
        End::Released => (None, Some(Duration::ZERO)),
        End::Postponed(error, pause) | End::Failed(error, pause) => (Some(error), Some(pause)),
        End::Dead(error) | End::Blocking(error) => (Some(error), None),
    };
    if let Some(error) = error {
        error.clone_into(&mut pending.error);
    }
    pending.available_at = pause.map(|pause| row::later(rows.now, pause));
    pending.state = match (pending.state, pause) {
        (_, None) => PendingState::Dead,
        (PendingState::Leased, _) => PendingState::Leased, // the broker still has the message
        _ => PendingState::Waiting,
    };
    pending.blocks_key = matches!(end, End::Blocking(_)) && pending.ordering_key.is_some();
    if matches!(end, End::Released | End::Postponed(..)) {
        pending.message.attempt = pending.message.attempt.saturating_sub(1);
    }
    // A new token makes the lease invalid.
    pending.message.token = rows.next_number()?;
    rows.put(&row)?;
    Ok(true)
}

fn end_leases(rows: &mut Rows, group: &ConsumerGroup, leases: &[Lease], end: End) -> DbResult<Vec<bool>> {
    let end_one = |lease: &Lease| end_lease(rows, &Key::new(group.clone(), lease.id), lease.token, end);
    leases.iter().map(end_one).collect()
}

/// Makes an operator's change, if the message is in a state that allows it and `is_meant` agrees.
pub(crate) fn change(
    rows: &mut Rows,
    key: &Key,
    change: PendingChange,
    is_meant: impl Fn(&PendingMessage) -> bool,
) -> DbResult<bool> {
    let row = rows.get(id_of(key.group(), key.id()))?;
    let Some(mut row) = row.filter(|row| change.applies_to(&row.pending) && is_meant(&row.pending)) else {
        return Ok(false);
    };
    let pending = &mut row.pending;
    (pending.state, pending.blocks_key) = (change.result(), false);
    pending.available_at = (pending.state != PendingState::Dead).then_some(rows.now);
    if change == PendingChange::Retry {
        pending.message.attempt = 0;
    }
    rows.put(&row)?;
    Ok(true)
}

/// This is the outbox. The default `Transactions::enqueue` claims and then parks. Here, the record comes last: a caller may
/// ignore an error and commit, and a record without its message would make that message a duplicate forever.
pub(crate) fn enqueue(
    store: &RedbInbox,
    tx: &WriteTransaction,
    message: &PendingMessage,
    delay: Duration,
) -> Result<Enqueued> {
    let find = || -> DbResult<_> {
        let records = tx.open_table(RECORDS)?;
        let record = records.get(id_of(&message.group, message.message.id))?;
        Ok(record.map(|record| processed(record.value())))
    };
    if let Some(record) = find().map_err(failed)? {
        return Enqueued::duplicate_of(message, record);
    }
    if !park(store, tx, message, delay).map_err(failed)? {
        return Err(Error::not_enqueued(&message.key()));
    }
    let claimed = claim(tx, &message.group, message.delivery(), store.now());
    claimed.map(|_| Enqueued::New).map_err(failed)
}

// Like `ClaimIn`, this is optional. It lets applications use the outbox in a transaction that they began themselves.

#[async_trait]
impl EnqueueIn<WriteTransaction> for RedbInbox {
    async fn enqueue_in(
        &self,
        tx: &mut WriteTransaction,
        message: &PendingMessage,
        delay: Duration,
    ) -> Result<Enqueued> {
        enqueue(self, tx, message, delay)
    }
}
