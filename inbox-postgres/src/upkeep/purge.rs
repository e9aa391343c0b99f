//! Deletes old records in steps, each of which resumes where the previous step ended.
//!
//! The purge index stores times truncated to the minute, so an index scan can only resume at the start of a minute. If
//! a minute has many records, each step would rescan the index entries that earlier steps already handled.
//!
//! The records of a busy minute are physically close together, though. Within such a minute, steps therefore walk the
//! table by `ctid` instead. When they find no more records, the purge returns to the index, which picks up any records
//! that the walk missed.

use inbox_core::{Purge, PurgeCursor, Purged, Result};

use super::Maintenance;
use super::lookups::micros;
use super::sql::purge::{by_ctid_row, by_index_row};
use crate::connection::single_row;
use crate::driver::{Pool, Query};
use crate::transaction::PostgresTx;

/// Where the next purge step starts. This is the decoded form of a [`PurgeCursor`].
#[derive(Clone, Copy)]
enum Next {
    /// Delete expired rows from the pending table, and then scan from the oldest record. This step can repeat. `round`
    /// counts the repeats, so that the caller sees the cursor change and knows that the purge isn't stuck.
    Start { round: u128 },
    /// Scan the purge index from the start of `minute`.
    Index { minute: i64 },
    /// Scan the table for records from `minute`, starting after the given `ctid`.
    Table { minute: i64, after: Ctid },
}

impl Next {
    fn within(minute: i64, after: Option<Ctid>) -> Self {
        after.map_or(Self::Index { minute }, |after| Self::Table { minute, after })
    }
}

impl From<Next> for PurgeCursor {
    fn from(next: Next) -> Self {
        let (time, position) = match next {
            Next::Start { round } => (i64::MIN, round),
            Next::Index { minute } => (minute, 0),
            Next::Table { minute, after } => (minute, u128::from(after.block) << 16 | u128::from(after.row)),
        };
        Self { time, position }
    }
}

impl From<PurgeCursor> for Next {
    fn from(PurgeCursor { time: minute, position }: PurgeCursor) -> Self {
        match (minute, u32::try_from(position >> 16), u16::try_from(position & 0xffff)) {
            (i64::MIN, ..) => Self::Start { round: position },
            (_, Ok(block), Ok(row @ 1..)) => Self::Table {
                minute,
                after: Ctid { block, row },
            },
            _ => Self::Index { minute },
        }
    }
}

/// A row's physical location in a table. Row numbers within a block start at 1.
#[derive(Clone, Copy)]
struct Ctid {
    block: u32,
    row: u16,
}

impl Ctid {
    fn parse(text: Option<String>) -> Option<Self> {
        let text = text?;
        let (block, row) = text.trim_matches(['(', ')']).split_once(',')?;
        Some(Self {
            block: block.parse().ok()?,
            row: row.parse().ok()?,
        })
    }

    fn text(self) -> String {
        format!("({},{})", self.block, self.row)
    }
}

/// The arguments that all statements of a purge step share.
#[derive(Clone, Copy)]
struct Step<'a> {
    group: &'a str,
    age: i64,
    size: u32,
}

impl<'a> Step<'a> {
    fn query(self, sql: &str) -> Query<'a> {
        Query::unprepared(sql)
            .bind(self.group)
            .bind(self.age)
            .bind(i64::from(self.size))
    }

    fn is_full(self, rows: u64) -> bool {
        rows >= self.size.into()
    }
}

impl<P: Pool> Maintenance<'_, P> {
    pub(crate) async fn purge_step(&self, purge: &Purge) -> Result<Purged> {
        let Some(age) = micros(purge.older_than) else {
            return Ok(Purged::default());
        };
        let size = purge.step.get();
        let Some(group) = &purge.group else {
            let find = self.db.query(&self.state.purge.find_group).bind(age);
            let Some(mut row) = self.db.run(find).await?.pop() else {
                return Ok(Purged::default());
            };
            let group: String = row.take(0)?;
            let group = group.as_str();
            let purged = self.purge_anywhere(Step { group, age, size }).await?;
            return Ok(Purged::new(purged.removed, true));
        };
        let step = Step {
            group: group.as_str(),
            age,
            size,
        };
        let first_minute = match purge.cursor {
            None => self.first_minute(group).await?,
            Some(_) => None,
        };
        let mut tx = self.db.begin_in_index_order().await?;
        if purge.cursor.is_none() && !self.has_purge_index(&mut tx).await? {
            tx.rollback().await?;
            return self.purge_anywhere(step).await;
        }
        let scan_limit = purge.follows_cursors.then_some(size);
        let (removed, next) = match purge.cursor.map_or(Next::Start { round: 0 }, Next::from) {
            Next::Start { round } => {
                let messages = tx.rows(step.query(&self.state.purge.pending)).await?.len();
                let first_minute = first_minute.filter(|_| messages == 0);
                let (removed, next) = self.purge_by_index(&mut tx, step, first_minute, scan_limit).await?;
                let is_unfinished = step.is_full(messages as u64) && (purge.follows_cursors || removed > 0);
                // If the pending table has more expired rows, repeat `Start` next time. Deleting those rows makes their
                // records purgeable, and those records can lie before the point that the index scan has reached.
                let again = Next::Start {
                    round: round.wrapping_add(1),
                };
                (removed, is_unfinished.then_some(again).or(next))
            }
            Next::Index { minute } => self.purge_by_index(&mut tx, step, Some(minute), scan_limit).await?,
            Next::Table { minute, after } => self.purge_by_ctid(&mut tx, step, minute, after).await?,
        };
        tx.commit().await?;
        Ok(match next {
            Some(next) => Purged::new(removed, true).continued_at(next.into()),
            None => Purged::new(removed, false),
        })
    }

    pub(crate) async fn has_purge_index(&self, tx: &mut PostgresTx<P>) -> Result<bool> {
        tx.value(Query::unprepared(&self.state.purge.has_index)).await
    }

    /// Deletes up to `step.size` old records. Doesn't resume from an earlier position, and lets the planner choose how
    /// to find the records.
    async fn purge_anywhere(&self, step: Step<'_>) -> Result<Purged> {
        let mut tx = self.db.begin_read_committed().await?;
        tx.rows(step.query(&self.state.purge.pending)).await?;
        let rows = tx.rows(step.query(&self.state.purge.anywhere)).await?;
        tx.commit().await?;
        let removed = single_row(rows)?.take::<i64>(0)?.unsigned_abs();
        Ok(Purged::new(removed, step.is_full(removed)))
    }

    async fn purge_by_index(
        &self,
        tx: &mut PostgresTx<P>,
        step: Step<'_>,
        first_minute: Option<i64>,
        scan_limit: Option<u32>,
    ) -> Result<(u64, Option<Next>)> {
        let query = step.query(&self.state.purge.by_index).bind(first_minute);
        let mut row = tx.row(query.bind(scan_limit.map(i64::from))).await?;
        let removed = row.take::<i64>(by_index_row::REMOVED)?.unsigned_abs();
        if !step.is_full(removed) {
            let finished: Option<i64> = row.take(by_index_row::FINISHED_MINUTE)?;
            return Ok((removed, finished.map(|minute| Next::Index { minute: minute + 1 })));
        }
        let minute = row.take(by_index_row::LAST_MINUTE)?;
        let after = Ctid::parse(row.take(by_index_row::LAST_CTID)?);
        Ok((removed, Some(Next::within(minute, after))))
    }

    async fn purge_by_ctid(
        &self,
        tx: &mut PostgresTx<P>,
        step: Step<'_>,
        minute: i64,
        after: Ctid,
    ) -> Result<(u64, Option<Next>)> {
        // Scan only about `step.size / 4` blocks. A block holds about 130 records, so that is roughly 30 times as many
        // records as we want to delete. This finds enough of them if at least one record in 30 belongs to our group.
        let end = Ctid {
            block: after.block.saturating_add(2 + step.size / 4),
            row: 0,
        };
        let query = step.query(&self.state.purge.by_ctid).bind(minute);
        let mut row = tx.row(query.bind(after.text()).bind(end.text())).await?;
        let after = Ctid::parse(row.take(by_ctid_row::LAST_CTID)?);
        let removed = row.take::<i64>(by_ctid_row::REMOVED)?.unsigned_abs();
        Ok((removed, Some(Next::within(minute, after))))
    }
}
