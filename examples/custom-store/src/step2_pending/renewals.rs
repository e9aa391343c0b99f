//! Renews leases without waiting for a handler.
//!
//! A consumer renews its leases while its handlers run, so `renew` must not wait for their transactions. With a database
//! server, use a connection of its own, and skip rows that are locked. In redb, a handler is the only writer. But only one
//! process can open the file, so this store keeps renewals in memory. If the process ends, so do their holders.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use inbox_core::{Key, Result};

use super::row::{self, ROWS, Row, later};
use crate::RedbInbox;
use crate::step1_required::id_of;

/// When the renewed leases expire, by their tokens. No two leases have the same token.
#[derive(Default)]
pub(crate) struct Renewals(Mutex<HashMap<i64, SystemTime>>);

impl Renewals {
    /// Corrects the time of a row that was read from its table.
    pub(super) fn apply(&self, row: &mut Row) {
        if row.is_held() {
            let renewed = self.lock().get(&row.pending.message.token).copied();
            row.pending.available_at = row.pending.available_at.max(renewed);
        }
    }

    /// Extends a lease, and returns `false` if it has expired. The clock is read under the lock, so a lease that a writer has
    /// seen expired stays expired.
    fn extend(&self, row: &Row, duration: Duration, clock: impl Fn() -> SystemTime) -> bool {
        let mut renewals = self.lock();
        let (now, token) = (clock(), row.pending.message.token);
        renewals.retain(|_, expires| *expires > now);
        let lasts = !row.is_due(now) || renewals.contains_key(&token);
        if lasts {
            renewals.insert(token, later(now, duration));
        }
        lasts
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<i64, SystemTime>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) async fn renew(store: &RedbInbox, key: &Key, token: i64, duration: Duration) -> Result<bool> {
    let id = id_of(key.group(), key.id());
    // A reader still sees a row that an open transaction has settled.
    let row = store.read(|tx| row::get(&tx.open_table(ROWS)?, id))?;
    let Some(row) = row.filter(|row| row.is_held_with(token)) else {
        return Ok(false);
    };
    if store.renewals.extend(&row, duration, || store.now()) {
        return Ok(true);
    }
    // The renewal is late, so another consumer may be taking the message right now. Only the writer can tell.
    store
        .change_rows(|rows| {
            let Some(mut row) = rows.get(id)?.filter(|row| row.is_held_with(token)) else {
                return Ok(false);
            };
            row.pending.available_at = Some(later(rows.now, duration));
            rows.put(&row).map(|()| true)
        })
        .await
}
