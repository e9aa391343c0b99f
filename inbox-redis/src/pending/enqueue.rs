//! Enqueues messages.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use inbox_core::{ConsumerGroup, Enqueued, Error, ErrorKind, MessageId, PendingMessage, Result};

use super::PendingStore;
use crate::schema::{lua, record};
use crate::transaction::{NewRecord, RedisTx};

/// The maximum number of message ids that we look up and `WATCH` in one round trip. A large `WATCH` blocks all other
/// clients of the server.
const CHUNK_SIZE: usize = 500;

/// The maximum number of new messages per transaction. Each adds two watched keys, and `WATCH` takes quadratic time in
/// the number of keys (see [`MAX_CLAIMS`](crate::claim::MAX_CLAIMS)).
const MAX_NEW: usize = 5_000;

/// The result of looking up a message id.
enum Found {
    Record(String),
    Lease,
    /// The id is new: no record of it exists, and no consumer holds an unexpired lease on it. Contains the server time
    /// of the lookup.
    Nothing(SystemTime),
}

impl PendingStore {
    /// Returns whether `tx` has the same hash tag as this store, which a cluster requires for `tx` to write our keys.
    pub(crate) fn shares_slot_with(&self, tx: &RedisTx) -> bool {
        self.db.keys.tag() == tx.guards.db.keys.tag()
    }

    pub(crate) fn require_slot_of(&self, tx: &RedisTx) -> Result<()> {
        if self.shares_slot_with(tx) {
            return Ok(());
        }
        let message = format!(
            "a transaction of {} cannot enqueue a message in {}, which has another hash tag; with shards, enqueue \
             through an inbox whose store is the `Shards`",
            tx.guards.db.keys.prefix, self.db.keys.prefix
        );
        Err(Error::new(ErrorKind::InvalidInput, message))
    }

    /// Enqueues messages, which must be distinct and belong to one group. If the call fails, none of them is added to
    /// `tx`.
    pub(crate) async fn enqueue_all(
        &self,
        tx: &mut RedisTx,
        messages: &[(&PendingMessage, Duration)],
    ) -> Result<Vec<Result<Enqueued>>> {
        let Some((PendingMessage { group, .. }, _)) = messages.first() else {
            return Ok(Vec::new());
        };
        self.require_slot_of(tx)?;
        let mut ids: Vec<MessageId> = messages.iter().map(|(pending, _)| pending.message.id).collect();
        self.guards.finish_undos(group, &ids).await?;
        // Look up the ids without `WATCH` first, and then watch only the new ones. A duplicate id may belong to a
        // message that a consumer is processing right now. Finishing that message changes its keys, which would abort
        // our commit if we watched them.
        let mut found = self.find_ids(tx, group, &ids, false).await?;
        ids.retain(|id| matches!(found.get(id), Some(Found::Nothing(_))));
        if tx.enqueued + ids.len() > MAX_NEW {
            let message = format!(
                "a Redis transaction can enqueue or send at most {MAX_NEW} new messages, because more would block the \
                 server; use several transactions, or give the consumer a smaller batch size"
            );
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        found.extend(self.find_ids(tx, group, &ids, true).await?);
        if found.values().any(|found| matches!(found, Found::Record(_))) {
            self.guards.confirm(&mut tx.connection).await?;
        }

        let retention_millis = self.db.retention_millis(group);
        let mut results = Vec::new();
        let mut records = Vec::new();
        let mut new = Vec::new();
        for &(pending, delay) in messages {
            let key = self.db.keys.record(group, pending.message.id);
            let own = tx.records.iter().find(|record| record.key == key);
            results.push(match (found.get(&pending.message.id), own) {
                (Some(Found::Record(value)), _) | (_, Some(NewRecord { value, .. })) => {
                    Enqueued::duplicate_of(pending, record::read(&key, value)?)
                }
                (Some(Found::Nothing(now)), None) => {
                    let value = record::with_fingerprint(&record::at(*now), pending.delivery().fingerprint());
                    records.push(NewRecord {
                        key,
                        value,
                        retention_millis,
                    });
                    new.push((pending, delay));
                    Ok(Enqueued::New)
                }
                (Some(Found::Lease) | None, None) => return Err(Error::not_enqueued(&pending.key())),
            });
        }
        self.check_size(&new).await?;
        tx.enqueued += new.len();
        tx.records.extend(records);
        self.park_at_commit(tx, &new);
        Ok(results)
    }

    /// Looks up the record and lease of each id. If `watches` is set, also watches their keys, so that the commit fails
    /// if any of them changes.
    async fn find_ids(
        &self,
        tx: &mut RedisTx,
        group: &ConsumerGroup,
        ids: &[MessageId],
        watches: bool,
    ) -> Result<HashMap<MessageId, Found>> {
        let keys = &self.db.keys;
        let old_keys = self.db.old_keys().await?;
        let mut found = HashMap::with_capacity(ids.len());
        for chunk in ids.chunks(CHUNK_SIZE) {
            let names = |id: &MessageId| [keys.record(group, *id), keys.pending(group, *id)];
            let names: Vec<String> = chunk.iter().filter(|_| watches).flat_map(names).collect();
            let watch = watches.then(|| self.guards.watch_command(&names));
            let old_key = |id| old_keys.as_ref().map(|old| old.record(group, id)).unwrap_or_default();
            let find = self.db.script(lua!("find_ids"), group).arg(watches);
            let find = find.args(chunk.iter().map(|id| (id.to_string(), old_key(*id))));
            let reply = tx.connection.call(watch, &find, "look up the ids of new messages");
            let (now, rows): (_, Vec<(Option<String>, bool)>) = reply.await?;
            let now = record::time(now);
            found.extend(chunk.iter().copied().zip(rows.into_iter().map(|row| match row {
                (Some(record), _) => Found::Record(record),
                (None, true) => Found::Lease,
                (None, false) => Found::Nothing(now),
            })));
        }
        Ok(found)
    }
}
