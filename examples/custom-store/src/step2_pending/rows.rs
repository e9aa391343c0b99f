//! The tables of pending messages in a write transaction.
//!
//! A take must not read all rows, or it gets slower when a backlog grows, which is when it matters most. So there are two
//! indexes. Most databases keep them up to date for you. In redb, they are tables that `put` and `delete` change too.

use std::time::{Duration, SystemTime};

use inbox_core::{ConsumerGroup, PendingMessage, PendingState, Purge};
use redb::{ReadableTable, Table, TableDefinition, WriteTransaction};

use super::Renewals;
use super::row::{self, CONTENTS, Columns, Content, ROWS, Row, corrupted, later, ticks};
use crate::RedbInbox;
use crate::step1_required::{DbResult, Id, id_of};

/// Finds what is due: the id of each row by its group, state, time and position.
pub(crate) const BY_TIME: TableDefinition<ByTime, [u8; 16]> = TableDefinition::new("inbox_pending_by_time");
type ByTime<'a> = (&'a str, &'a str, i64, i64);

/// Finds the first messages of a key: the id of each row in a [queue](Row::queue) by its group, key and position.
const BY_KEY: TableDefinition<ByKey, [u8; 16]> = TableDefinition::new("inbox_pending_by_key");
type ByKey<'a> = (&'a str, &'a str, i64);

/// The last position or token.
const COUNTER: TableDefinition<(), i64> = TableDefinition::new("inbox_counter");

pub(crate) struct Rows<'t> {
    table: Table<'t, Id<'static>, Columns<'static>>,
    contents: Table<'t, Id<'static>, Content<'static>>,
    by_time: Table<'t, ByTime<'static>, [u8; 16]>,
    by_key: Table<'t, ByKey<'static>, [u8; 16]>,
    counter: Table<'t, (), i64>,
    renewals: &'t Renewals,
    pub(crate) now: SystemTime,
}

impl<'t> Rows<'t> {
    pub(crate) fn open(store: &'t RedbInbox, tx: &'t WriteTransaction) -> DbResult<Self> {
        Ok(Self {
            table: tx.open_table(ROWS)?,
            contents: tx.open_table(CONTENTS)?,
            by_time: tx.open_table(BY_TIME)?,
            by_key: tx.open_table(BY_KEY)?,
            counter: tx.open_table(COUNTER)?,
            renewals: &store.renewals,
            now: store.now(),
        })
    }

    pub(crate) fn get(&self, id: Id) -> DbResult<Option<Row>> {
        let mut row = row::get(&self.table, id)?;
        if let Some(row) = &mut row {
            self.renewals.apply(row);
        }
        Ok(row)
    }

    pub(crate) fn contains(&self, id: Id) -> DbResult<bool> {
        Ok(self.table.get(id)?.is_some())
    }

    pub(super) fn with_content(&self, row: Row) -> DbResult<PendingMessage> {
        row.with_content(&self.contents)
    }

    /// Returns the rows in a state whose time is at most `until`, the earliest first.
    pub(super) fn by_time(
        &self,
        group: &ConsumerGroup,
        state: PendingState,
        until: i64,
    ) -> DbResult<impl Iterator<Item = DbResult<Row>>> {
        let (group, state) = (group.as_str(), state.as_str());
        let entries = self
            .by_time
            .range((group, state, i64::MIN, 0)..=(group, state, until, i64::MAX))?;
        Ok(entries.map(move |entry| self.indexed((group, entry?.1.value()))))
    }

    /// Returns the first `limit` messages of an ordering key.
    pub(crate) fn queue(&self, group: &ConsumerGroup, key: &str, limit: usize) -> DbResult<Vec<Row>> {
        let group = group.as_str();
        let entries = self.by_key.range((group, key, 0)..=(group, key, i64::MAX))?.take(limit);
        entries.map(|entry| self.indexed((group, entry?.1.value()))).collect()
    }

    fn indexed(&self, id: Id) -> DbResult<Row> {
        self.get(id)?.ok_or_else(|| corrupted("an index entry without a row"))
    }

    /// Returns a number that is greater than all before it. It is at least the time, so that tokens also grow after the
    /// file was restored from a backup.
    pub(crate) fn next_number(&mut self) -> DbResult<i64> {
        let last = self.counter.get(())?.map_or(0, |last| last.value());
        let next = ticks(self.now).max(last + 1);
        self.counter.insert((), next)?;
        Ok(next)
    }

    /// Returns a row behind all others, which is not stored yet.
    pub(super) fn new_row(&mut self, mut pending: PendingMessage) -> DbResult<Row> {
        pending.created_at = self.now;
        let position = self.next_number()?;
        Ok(Row { pending, position })
    }

    /// Gives the message a new holder. The attempt counts now, so that it also counts if the process crashes.
    pub(super) fn lease(&mut self, row: &mut Row, duration: Duration) -> DbResult<()> {
        row.pending.message.token = self.next_number()?;
        row.pending.message.attempt = row.pending.message.attempt.saturating_add(1);
        row.pending.available_at = Some(later(self.now, duration));
        self.put(row)
    }

    pub(crate) fn put(&mut self, row: &Row) -> DbResult<()> {
        self.delete_from_indexes(row.id())?;
        self.table.insert(row.id(), row.columns())?;
        self.by_time.insert(by_time(row), row.id().1)?;
        if let Some(entry) = by_key(row) {
            self.by_key.insert(entry, row.id().1)?;
        }
        Ok(())
    }

    pub(crate) fn put_content(&mut self, PendingMessage { group, message, .. }: &PendingMessage) -> DbResult<()> {
        let headers = message.headers.to_json();
        self.contents
            .insert(id_of(group, message.id), (&*headers, &*message.payload))?;
        Ok(())
    }

    pub(super) fn delete(&mut self, id: Id) -> DbResult<()> {
        self.delete_from_indexes(id)?;
        self.table.remove(id)?;
        self.contents.remove(id)?;
        Ok(())
    }

    fn delete_from_indexes(&mut self, id: Id) -> DbResult<()> {
        let Some(stored) = row::get(&self.table, id)? else {
            return Ok(());
        };
        self.by_time.remove(by_time(&stored))?;
        if let Some(entry) = by_key(&stored) {
            self.by_key.remove(entry)?;
        }
        Ok(())
    }

    pub(crate) fn delete_if_discarded(&mut self, id: Id) -> DbResult<()> {
        match self.get(id)? {
            Some(row) if row.pending.state == PendingState::Discarded => self.delete(id),
            _ => Ok(()),
        }
    }

    /// Deletes the rows that have [ended](Row::has_ended) long enough ago for this purge.
    pub(crate) fn delete_ended(&mut self, purge: &Purge) -> DbResult<()> {
        let Some(cutoff) = purge.cutoff(self.now) else {
            return Ok(());
        };
        let mut ended = Vec::new();
        for entry in self.table.iter()? {
            let row = self.indexed(entry?.0.value())?;
            if purge.is_of(row.pending.group.as_str()) && row.has_ended(cutoff) {
                ended.push(row);
            }
        }
        ended.iter().try_for_each(|row| self.delete(row.id()))
    }
}

fn by_time(Row { pending, position }: &Row) -> ByTime<'_> {
    let time = pending.available_at.map_or(i64::MAX, ticks);
    (pending.group.as_str(), pending.state.as_str(), time, *position)
}

fn by_key(row: &Row) -> Option<ByKey<'_>> {
    Some((row.pending.group.as_str(), row.queue()?, row.position))
}
