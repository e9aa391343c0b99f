//! Enqueues messages inside the application's transaction. The application may have changed the `search_path`, so the
//! statements use schema-qualified table names.

use foldhash::{HashMap, HashMapExt, HashSet};
use inbox_core::uuid::Uuid;
use inbox_core::{Enqueued, Error, PendingMessage, Processed, Result};

use super::PendingTable;
use super::cancellation::{CancelGuard, Cursor};
use super::park::{Delayed, bind_all, chunks};
use super::row::{bind_message, stored_key};
use super::sql::rows::enqueued_row;
use super::wakeup::Messages;
use crate::claim::{MAX_ATTEMPTS, fingerprint};
use crate::connection::{rows, single_row};
use crate::driver::{Connection, Pool, Query, Transaction};
use crate::error;
use crate::transaction::Identity;

impl<P: Pool> PendingTable<'_, P> {
    pub(crate) async fn enqueue_for_caller<T: Transaction>(
        &self,
        tx: &mut T,
        messages: &[Delayed<'_>],
    ) -> Result<Vec<Result<Enqueued>>> {
        let cursor = self.cursor_for(tx, messages).unwrap_or(Cursor::InAdvance);
        let guard = CancelGuard::begin(tx, cursor).await?;
        let results = self.enqueue_on(&mut *guard.tx, &mut None, messages).await;
        guard.finish(results).await
    }

    /// Checks whether the enqueue can do without the cursor that makes the commit fail after a cancellation.
    ///
    /// Returns `Cursor::NotNeeded` if the enqueue is a single, already prepared statement. Such a statement is sent in
    /// one step, so a cancellation can't lose part of it. Otherwise, returns `None`.
    ///
    /// We skip the check for drivers with `QUEUES_STATEMENTS`, which only declare the cursor after a cancellation.
    fn cursor_for<T: Transaction>(&self, tx: &mut T, messages: &[Delayed<'_>]) -> Option<Cursor> {
        let statements = self.known_statements().filter(|_| !T::QUEUES_STATEMENTS)?;
        let statement = statements.enqueue(*statements.has_fingerprints.get()?, messages.len());
        let query = self.db.query(self.state.size.tag(&statement.sql));
        let is_sent_on_first_poll = chunks(messages).ok()?.count() == 1 && tx.has_prepared(&query.sql);
        is_sent_on_first_poll.then_some(Cursor::NotNeeded)
    }

    pub(crate) async fn enqueue_on<C: Connection>(
        &self,
        conn: &mut C,
        identity: &mut Option<Identity>,
        messages: &[Delayed<'_>],
    ) -> Result<Vec<Result<Enqueued>>> {
        let chunks: Vec<_> = chunks(messages)?.collect();
        let mut duplicates = HashMap::new();
        for chunk in chunks {
            let table = self.with_qualified_names(conn).await?;
            duplicates.extend(table.enqueue_chunk(conn, identity, chunk.to_vec()).await?);
        }
        let result = |pending| match duplicates.get(&id(pending)) {
            Some(&record) => Enqueued::duplicate_of(pending, record),
            None => Ok(Enqueued::New),
        };
        Ok(messages.iter().map(|&(pending, _)| result(pending)).collect())
    }

    /// Enqueues a nonempty chunk of messages, and returns the records of those that were duplicates.
    async fn enqueue_chunk<C: Connection>(
        &self,
        conn: &mut C,
        identity: &mut Option<Identity>,
        mut unresolved: Vec<Delayed<'_>>,
    ) -> Result<HashMap<Uuid, Processed>> {
        let has_fingerprints = self.has_fingerprints(conn).await?;
        let group = &unresolved[0].0.group;
        let mut duplicates = HashMap::new();
        for attempt in 0..MAX_ATTEMPTS {
            // The first attempt skips ids that already have a pending row, and we expect to find their deduplication
            // records below. If another application has deleted such a record, we retry without skipping the id.
            let query = self.group_query(self.sql.enqueue(has_fingerprints, unresolved.len()), group);
            let query = bind_messages(query, &unresolved).set("skips_pending", i64::from(attempt == 0));
            let mut row = single_row(rows(conn, query).await.map_err(error::from_enqueue::<C>)?)?;
            Identity::remember(identity, &mut row)?;
            let new: HashSet<Uuid> = row.take::<Vec<Uuid>>(enqueued_row::NEW)?.into_iter().collect();
            let leased: Vec<Uuid> = row.take(enqueued_row::LEASED)?;
            self.state.size.set(row.take(enqueued_row::TABLE_SIZE)?);
            let is_new_and_due = |(pending, delay): &&Delayed<'_>| delay.is_zero() && new.contains(&id(pending));
            let due = unresolved.iter().filter(is_new_and_due);
            if let Some(messages) = Messages::of(due.map(|(pending, _)| pending.message.id)) {
                self.announce(*identity, group, messages);
            }

            unresolved.retain(|(pending, _)| !new.contains(&id(pending)));
            if !unresolved.is_empty() {
                let ids: Vec<Uuid> = unresolved.iter().map(|(pending, _)| id(pending)).collect();
                let find = self.records.group_query(&self.sql.find_records, group).bind(ids);
                let records = self.records.find_durable(conn, find).await?;
                duplicates.extend(records.into_iter().map(|found| (found.id, found.processed)));
                unresolved.retain(|(pending, _)| !duplicates.contains_key(&id(pending)));
            }
            if let Some((pending, _)) = unresolved.iter().find(|(pending, _)| leased.contains(&id(pending))) {
                return Err(Error::not_enqueued(&pending.key()));
            }
            if unresolved.is_empty() {
                return Ok(duplicates);
            }
        }
        Err(error::record_missing(&self.sql.names.table))
    }

    /// Returns whether the records table has a `fingerprint` column. Only the first call queries the server.
    async fn has_fingerprints<C: Connection>(&self, conn: &mut C) -> Result<bool> {
        if let Some(known) = self.sql.has_fingerprints.get() {
            return Ok(*known);
        }
        let mut found = rows(conn, Query::unprepared(&self.sql.insert.count_fingerprints.sql)).await?;
        let columns: i64 = found.pop().ok_or_else(|| self.sql.names.tables_missing())?.take(0)?;
        Ok(*self.sql.has_fingerprints.get_or_init(|| columns > 0))
    }
}

/// Binds the arguments of `enqueue_one` or `enqueue_batch`, except for `:skips_pending`.
fn bind_messages<'q>(query: Query<'q>, messages: &[Delayed<'q>]) -> Query<'q> {
    let fingerprint = |pending: &PendingMessage| fingerprint(pending.delivery()).unwrap_or_default();
    if let [(pending, delay)] = *messages {
        return bind_message(query, pending, delay)
            .set("ordering_key", pending.ordering_key.as_deref().map(stored_key))
            .set("fingerprint", fingerprint(pending));
    }
    let claims = messages.iter().map(|(pending, _)| (id(pending), fingerprint(pending)));
    let mut claims: Vec<_> = claims.collect();
    claims.sort_unstable();
    let (ids, fingerprints): (Vec<Uuid>, Vec<Uuid>) = claims.into_iter().unzip();
    bind_all(query, messages)
        .set("sorted_ids", ids)
        .set("fingerprints", fingerprints)
}

const fn id(pending: &PendingMessage) -> Uuid {
    pending.message.id.as_uuid()
}
