//! Step 4: methods for operators. With them, the web page shows groups and numbers, a consumer purges by itself, and
//! operators can search, repair and restore messages.
//!
//! Most of these functions read all records of a group. With millions of them, use an index on the time, and estimate what
//! takes longer than a second to count.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use inbox_core::{
    ConsumerGroup, Key, PendingChange, PendingMessage, Purge, RecordAges, RecordCounts, Revision, ScanPage, Scanned,
};
use redb::{ReadTransaction, ReadableTable};

use crate::step1_required::{DbResult, Id, RECORDS, id_of, processed};
use crate::step2_pending::row::{self, ROWS, Row, corrupted};
use crate::step2_pending::{Rows, change};

// Numbers.

/// A message that is only leased has no record, so both tables count.
pub(crate) fn groups(tx: &ReadTransaction) -> DbResult<Vec<ConsumerGroup>> {
    let mut groups = groups_in(&tx.open_table(RECORDS)?)?;
    groups.extend(groups_in(&tx.open_table(ROWS)?)?);
    Ok(groups.into_iter().filter(|group| !group.is_internal()).collect())
}

/// Jumps from each group to the next one.
fn groups_in<V: redb::Value + 'static>(
    table: &impl ReadableTable<Id<'static>, V>,
) -> DbResult<BTreeSet<ConsumerGroup>> {
    let mut groups = BTreeSet::new();
    let mut next = table.first()?;
    while let Some((id, _)) = next {
        let group = ConsumerGroup::new(id.value().0).map_err(corrupted)?;
        let smallest_after = format!("{}\0", group.as_str());
        next = table.range((&*smallest_after, [0; 16])..)?.next().transpose()?;
        groups.insert(group);
    }
    Ok(groups)
}

pub(crate) fn count_records(tx: &ReadTransaction, group: &ConsumerGroup, now: SystemTime) -> DbResult<RecordCounts> {
    let mut counts = RecordCounts::default();
    each_record(tx, group, |at, _| counts.add(at, now))?;
    Ok(counts)
}

/// Counts what `purge` would delete.
pub(crate) fn count_old(tx: &ReadTransaction, group: &ConsumerGroup, age: Duration, now: SystemTime) -> DbResult<u64> {
    let Some(cutoff) = Purge::older_than(age).cutoff(now) else {
        return Ok(0);
    };
    let mut count = 0;
    each_record(tx, group, |at, pending| {
        count += u64::from(at < cutoff && pending.is_none_or(|row| row.has_ended(cutoff)));
    })?;
    Ok(count)
}

/// The record of a pending message does not count as the oldest, because no purge can delete it.
pub(crate) fn record_ages(tx: &ReadTransaction, group: &ConsumerGroup, now: SystemTime) -> DbResult<RecordAges> {
    let (mut oldest, mut newest) = (now, None);
    each_record(tx, group, |at, pending| {
        newest = newest.max(Some(at));
        if pending.is_none() {
            oldest = oldest.min(at);
        }
    })?;
    let age = |at| now.duration_since(at).unwrap_or_default();
    Ok(RecordAges::new(age(oldest), age(newest.unwrap_or(now))))
}

/// Visits the time of each record of a group, and its pending message.
fn each_record(
    tx: &ReadTransaction,
    group: &ConsumerGroup,
    mut visit: impl FnMut(SystemTime, Option<Row>),
) -> DbResult<()> {
    let (group, rows) = (group.as_str(), tx.open_table(ROWS)?);
    for entry in tx.open_table(RECORDS)?.range((group, [0; 16])..=(group, [0xff; 16]))? {
        let (id, record) = entry?;
        if let Some(at) = processed(record.value()).at {
            visit(at, row::get(&rows, id.value())?);
        }
    }
    Ok(())
}

// Searches and changes.

/// Unlike the default, this knows the positions, so operators see the messages of a key in the order in which they run.
pub(crate) fn scan(mut rows: Vec<Row>, page: ScanPage) -> Vec<Scanned> {
    rows.retain(|row| page.after.is_none_or(|last| row.position > last.position));
    rows.sort_by_key(|row| row.position);
    let scanned = |Row { pending, position }| Scanned {
        pending,
        position,
        is_whole: false,
    };
    rows.into_iter().take(page.limit as usize).map(scanned).collect()
}

/// An operator decides on what was shown some time ago. If the message has run since then, its state or its token
/// differs, and it stays as it is. Compare and change in one step.
pub(crate) fn change_batch(
    rows: &mut Rows,
    group: &ConsumerGroup,
    what: PendingChange,
    seen: &[Revision],
) -> DbResult<Vec<bool>> {
    let change_one = |seen: &Revision| {
        let is_same = |current: &PendingMessage| seen.matches(current.state, current.message.token);
        change(rows, &Key::new(group.clone(), seen.id), what, is_same)
    };
    seen.iter().map(change_one).collect()
}

/// The message keeps its record and its position. It gets a new token, so that a second repair of the old content fails.
pub(crate) fn repair(rows: &mut Rows, repaired: &PendingMessage) -> DbResult<bool> {
    let revision = |pending: &PendingMessage| (pending.state, pending.message.token);
    let row = rows.get(id_of(&repaired.group, repaired.message.id))?;
    let Some(mut row) = row.filter(|row| revision(&row.pending) == revision(repaired) && !row.is_held()) else {
        return Ok(false);
    };
    row.pending.message.token = rows.next_number()?;
    rows.put(&row)?;
    rows.put_content(repaired)?;
    change(rows, &repaired.key(), PendingChange::Retry, |_| true)
}
