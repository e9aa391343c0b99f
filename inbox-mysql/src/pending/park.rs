//! Parks messages (stores them as pending, for a retry or as dead letters) in one of the store's transactions.

use std::borrow::Cow;
use std::time::Duration;

use inbox_core::{ConsumerGroup, PendingMessage, Result, stored_ordering_key};

use super::PendingMessages;
use super::insert::{Inserts, NewRow};
use super::ordering::Queues;
use super::row::Entry;
use crate::connection::last_insert_id;
use crate::connection::script::Protocol;
use crate::transaction::{MySqlTx, unfinished};

impl PendingMessages {
    pub(crate) async fn park(&self, tx: &mut MySqlTx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
        let mut rows = NewRow::all(messages);
        if rows.is_empty() {
            return Ok(Vec::new());
        }
        let inserts = Inserts::new(&self.sql, Protocol::Prepared, tx.max_allowed_packet().await?, &rows)?;
        let group = &messages[0].0.group;
        // Consumers usually park in a transaction that has run no application code, and has no insert id to preserve.
        let is_used = tx.is_used_by_handler();
        tx.script(Vec::from_iter(is_used.then(|| last_insert_id::SAVE.into())))
            .await?;
        let inserted = inserts.insert_new(&mut tx.conn, &mut rows).await;
        let mut parked = vec![true; tx.close_if_broken(inserted)?];

        let rest = &rows[parked.len()..];
        let find = |row: &NewRow| self.sql.entry(group, row.pending.message.id.as_uuid());
        let old = Entry::select(tx, rest.iter().map(find).collect()).await?;
        for row in rest {
            let is_parked = inserts.replace(&mut tx.conn, row).await;
            parked.push(tx.close_if_broken(is_parked)?);
            if let Some(markers) = &mut tx.markers {
                markers.keep(&row.pending.key());
            }
        }
        tx.script(Vec::from_iter(is_used.then(|| last_insert_id::RESTORE.into())))
            .await?;
        let keys = old.into_iter().filter_map(|entry| entry.ordering_key).collect();
        Queues::new(tx, &self.sql, group).unmark_next(keys).await?;
        let times = tx.unfinished.clone();
        unfinished::prune_at(tx, &self.claims.sql.witnesses, &times).await?;
        Ok(parked)
    }

    pub(crate) async fn blocked_keys(
        &self,
        tx: &mut MySqlTx,
        group: &ConsumerGroup,
        keys: &[String],
    ) -> Result<Vec<String>> {
        let stored: Vec<Cow<str>> = keys.iter().map(|key| stored_ordering_key(key)).collect();
        let stored: Vec<&[u8]> = stored.iter().map(|key| key.as_bytes()).collect();
        let heads = Queues::new(tx, &self.sql, group).heads_if_any(&stored).await?;
        let keys = keys.iter().zip(stored);
        let blocked = keys.filter(|(_, stored)| heads.contains_key(*stored));
        Ok(blocked.map(|(key, _)| key.clone()).collect())
    }
}
