//! Writes to leased messages, and keeps or ends their leases.
//!
//! A message that stops running rejoins its [queue](super::queue) as `waiting` or `blocking`, or leaves it, so no other
//! message needs an update.

use inbox_core::{AfterUpdate, ConsumerGroup, ErrorKind, Lease, MessageId, Result, Update};
use mongodb::bson::{Bson, Document, bson, doc};

use super::WRITE;
use super::lease::revocation;
use crate::connection::Connection;
use crate::schema::row::{Stage, stored_error};
use crate::schema::time::from_now;
use crate::transaction::TxOps;

/// The most updates per transaction. Each transaction takes three round trips.
const MAX_UPDATES: usize = 500;
/// A transaction takes no further update once its errors and notes have this size, because a command is limited to 16
/// MiB.
const MAX_BYTES: usize = 4 << 20;

/// Returns how many of the first updates fit into one transaction, which is at least one.
fn fitting(updates: &[Update]) -> usize {
    let mut bytes = 0;
    let fits = |update: &&Update| {
        let before = bytes;
        bytes += [&update.error, &update.notes]
            .into_iter()
            .flatten()
            .map(String::len)
            .sum::<usize>();
        before < MAX_BYTES
    };
    updates.iter().take_while(fits).count()
}

/// Returns the `$set` fields of an update to a message in `stage`.
fn fields_of(update: &Update, stage: Stage) -> Document {
    let mut fields = Document::new();
    if let Some(attempts) = update.attempts {
        fields.insert("attempts", doc! { "$literal": i64::from(attempts) });
    }
    if let Some(error) = &update.error {
        fields.insert("error", doc! { "$literal": stored_error(error) });
    }
    for (name, text) in [("notes", &update.notes), ("lane", &update.lane)] {
        match text.as_deref() {
            None => None,
            Some("") => fields.insert(name, "$$REMOVE"),
            Some(text) => fields.insert(name, doc! { "$literal": text }),
        };
    }
    let (next, available_at) = match update.then {
        AfterUpdate::KeepLease => return fields,
        // The broker still has the message, and a redelivery can acquire the lease again when it is due.
        AfterUpdate::Due(delay) if stage == Stage::Leased => (stage.into(), from_now(delay)),
        AfterUpdate::Due(delay) => (Stage::Waiting.into(), from_now(delay)),
        AfterUpdate::Dead => (Stage::Dead.into(), Bson::Null),
        AfterUpdate::Block => (bson!({ "$cond": ["$queue", Stage::Blocking, Stage::Dead] }), Bson::Null),
    };
    fields.extend(revocation());
    fields.extend(doc! { "state": next, "available_at": available_at });
    fields
}

impl TxOps<'_, '_> {
    async fn update(&mut self, group: &ConsumerGroup, updates: &[Update]) -> Result<Vec<bool>> {
        let leases: Vec<Lease> = updates.iter().map(Update::lease).collect();
        let stages = self.valid_stages(group, &leases).await?;
        // Consecutive updates with the same values share a statement.
        let mut changes: Vec<(Vec<MessageId>, Document)> = Vec::new();
        for (update, stage) in updates.iter().zip(&stages) {
            let fields = stage.map(|stage| fields_of(update, stage));
            match (fields.filter(|fields| !fields.is_empty()), changes.last_mut()) {
                (None, _) => {}
                (Some(fields), Some((ids, last))) if fields == *last => ids.push(update.id),
                (Some(fields), _) => changes.push((vec![update.id], fields)),
            }
        }
        self.set_each(WRITE, group, changes).await?;
        Ok(stages.iter().map(Option::is_some).collect())
    }
}

impl Connection {
    pub(crate) async fn update(&self, group: &ConsumerGroup, updates: &[Update]) -> Result<Vec<bool>> {
        let (mut results, mut most) = (Vec::with_capacity(updates.len()), MAX_UPDATES);
        while results.len() < updates.len() {
            let rest = &updates[results.len()..];
            let part = &rest[..fitting(&rest[..rest.len().min(most)])];
            match self.transact(|ops| Box::pin(ops.update(group, part))).await {
                // The server rejected the transaction as too large, which depends on the payloads.
                Err(error) if error.kind() == ErrorKind::InvalidInput && part.len() > 1 => most = part.len() / 2,
                valid => results.extend(valid?),
            }
        }
        Ok(results)
    }
}
