//! Stores pending messages: retries, dead letters and leases.
//!
//! Each message is a hash at `inbox:pending:ID:GROUP`. Sorted sets index the message ids, scored by a timestamp in
//! microseconds since the Unix epoch:
//!
//! | sorted set | messages | time |
//! | --- | --- | --- |
//! | `inbox:waiting:GROUP` | waiting messages in the default lane | when they are due |
//! | `inbox:lane:LENGTH:LANE:GROUP` | waiting messages in the lane `LANE`, of `LENGTH` bytes | when they are due |
//! | `inbox:running:GROUP`, `inbox:leased:GROUP` | messages with a lease | when the lease ends |
//! | `inbox:dead:GROUP` | dead letters | when they were stored |
//! | `inbox:discarded:GROUP` | discarded messages | when they were discarded |
//! | `inbox:created:GROUP` | all of these | when they were stored |
//! | `inbox:created-STATE:GROUP` | messages in this state | when they were stored |
//! | `inbox:order:LENGTH:KEY:GROUP` | the queue of the ordering key `KEY`, of `LENGTH` bytes | when they were stored |
//!
//! A hash's `state` field names the message's sorted set, such as `lane:4:high`. Its `lane` field says where the message
//! waits next.
//!
//! Release 0.2.0 also writes `inbox:pending:lockout:GROUP`, and an entry `lockout` in `inbox:running`. We ignore both.
//!
//! The set `inbox:groups` contains the groups that have pending messages. The sorted set `inbox:lanes:GROUP` contains
//! the named lanes that have waiting messages, all with the score 0, so that it sorts them by name.
//!
//! If the group has a retention period, the hash of a discarded message expires together with the message's
//! deduplication record. The sorted sets are cleaned up later.
//!
//! Transactions `WATCH` the message's hash. A lease's expiry is stored only in a sorted set, so renewing the lease does
//! not modify the hash or abort those transactions.
//!
//! # Ordering keys
//!
//! Messages with the same ordering key are processed in order. The key's queue holds its waiting and running messages,
//! whatever their lanes, and only the first of them can be due. The others have negated scores in the sorted set of
//! their lane or in `inbox:running`, so a search for due messages does not find them.
//!
//! A dead letter can block its key, which it does simply by staying in the queue. There is no separate flag.

pub(crate) mod confirm;
mod enqueue;
pub(crate) mod listen;
mod message;
pub(crate) mod operators;
mod outcome;
mod replace;
mod settle;

use std::sync::Arc;
use std::time::Duration;

use inbox_core::{
    Acquired, ConsumerGroup, Delivery, Error, ErrorKind, InFlight, Key, Lease, Message, MessageId, PendingMessage,
    PendingState, Result, Take, Taken, Update,
};
use redis::{FromRedisValue, cmd};

use self::message::{Fields, micros};
use crate::claim::MAX_CLAIMS;
use crate::connection::{Connection, Database, Purpose};
use crate::schema::record;
use crate::schema::{ScriptCall, lua};
use crate::transaction::{Guards, RedisTx};

/// A store's pending-message operations. See the `Pending` trait for the contract of each method.
pub(crate) struct PendingStore {
    pub(crate) db: Arc<Database>,
    pub(crate) guards: Arc<Guards>,
    pub(crate) listeners: listen::Listeners,
    pub(crate) confirmations: confirm::Confirmations,
}

impl PendingStore {
    pub(crate) async fn park(&self, tx: &mut RedisTx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
        let Some((PendingMessage { group, .. }, _)) = messages.first() else {
            return Ok(Vec::new());
        };
        self.check_size(messages).await?;
        let leases: Vec<Lease> = messages.iter().map(|(pending, _)| pending.message.lease()).collect();
        let is_taken = self.db.script(lua!("is_taken"), group);
        let is_taken: Vec<bool> = self.watch(tx, group, &leases, is_taken).await?;
        let free = messages.iter().zip(&is_taken).filter(|(_, is_taken)| !**is_taken);
        self.park_at_commit(tx, &free.map(|(message, _)| *message).collect::<Vec<_>>());
        Ok(is_taken.into_iter().map(|is_taken| !is_taken).collect())
    }

    pub(crate) async fn take(&self, group: &ConsumerGroup, take: &Take) -> Result<Taken> {
        let limit = MAX_CLAIMS.min(take.limit as usize);
        let limits = (limit, take.per_key, micros(take.lease), take.bytes);
        let call = self.db.script(lua!("drain", "take"), group);
        let call = call.arg(limits).arg(self.guards.wait_for.is_some());
        let call = call.args(take.lanes.iter().map(|lane| (&lane.lane, lane.quota)));
        self.confirmations.finish_undos(&self.guards).await?;
        let mut connection = self.db.connection().await?;
        let (taken, has_named_lanes): (Vec<Fields>, bool) = connection.call(None, &call, "take due messages").await?;
        if let Some(wait_for) = self.guards.wait_for.filter(|_| !taken.is_empty()) {
            let names = ["id", "token", "state", "was_available_at"];
            let leases = taken.iter().flat_map(|fields| names.map(|name| fields.get(name)));
            let undo = confirm::undo_leases(&self.db, group).args(leases);
            self.confirmations.confirm(&self.db, wait_for, connection, undo).await?;
        }
        let messages = taken.iter().map(|fields| message::read(group, fields));
        Ok(Taken {
            messages: messages.collect::<Result<_>>()?,
            has_named_lanes,
        })
    }

    pub(crate) async fn lanes(&self, group: &ConsumerGroup, before: Option<&str>, limit: u32) -> Result<Vec<String>> {
        let bound = before.map_or_else(|| "+".into(), |before| format!("({before}"));
        let list = self.db.script(lua!("lanes"), group).arg((bound, limit));
        self.db.call(&list, "list the lanes").await
    }

    pub(crate) async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
        let old_record = self.db.old_record(key).await?;
        let arguments = (micros(lease), old_record);
        let acquire = self.db.script_for(lua!("acquire"), key).arg(arguments);
        let id = key.id();
        self.require_no_old_dead_letters(key.group()).await?;
        self.guards.finish_undos(key.group(), &[id]).await?;
        self.confirmations.finish_undos(&self.guards).await?;
        let mut connection = self.db.connection().await?;
        let (record, remaining, token, attempt): (Option<String>, u64, i64, u32) =
            connection.call(None, &acquire, "change a message").await?;
        if let Some(wait_for) = self.guards.wait_for.filter(|_| token != 0) {
            let lease = (id.to_string(), token, PendingState::Leased.as_str(), "");
            let undo = confirm::undo_leases(&self.db, key.group()).arg(lease);
            self.confirmations.confirm(&self.db, wait_for, connection, undo).await?;
        } else {
            self.guards.confirm(&mut connection).await?;
        }
        Ok(match record {
            Some(record) => Acquired::Duplicate(record::read(&self.db.keys.record(key.group(), id), &record)?),
            None if token == 0 => Acquired::InFlight(InFlight::new().retry_after(Duration::from_micros(remaining))),
            None => Acquired::Leased(Lease { id, token, attempt }),
        })
    }

    pub(crate) async fn mark_processed(&self, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<()> {
        let ids: Vec<MessageId> = deliveries.iter().map(Delivery::id).collect();
        let mark = self.db.script(lua!("mark_processed"), group);
        let mark = mark.args(ids.iter().map(MessageId::to_string));
        self.change_durably(group, &ids, &mark).await
    }

    /// Deletes finished messages without reading their payloads.
    ///
    /// Runs a plain script instead of a `MULTI` transaction. A server that is out of memory rejects the transaction,
    /// but still lets a script delete keys.
    pub(crate) async fn finish(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<()> {
        for chunk in leases.chunks(MAX_CLAIMS) {
            let finish = self.db.script(lua!("finish"), group);
            let finish = self.with_leases(finish, group, chunk).await?;
            let mut connection = self.db.connection().await?;
            let () = connection.call(None, &finish, "delete finished messages").await?;
            if let Some(wait_for) = self.guards.wait_for {
                wait_for.wait(&mut connection, None).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn renew(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
        let renew = self.db.script(lua!("drain", "renew"), group).arg(micros(duration));
        let renew = self.with_leases(renew, group, leases).await?;
        let pool = &self.db.pool;
        let mut connection = Connection::open_limited(pool, &pool.renewals, Purpose::Commands).await?;
        connection.call(None, &renew, "renew leases").await
    }

    pub(crate) async fn update(&self, group: &ConsumerGroup, updates: &[Update]) -> Result<Vec<bool>> {
        let mut results = Vec::with_capacity(updates.len());
        for chunk in updates.chunks(MAX_CLAIMS) {
            let ids: Vec<MessageId> = chunk.iter().map(|update| update.id).collect();
            self.guards.finish_undos(group, &ids).await?;
            let call = self.db.script(lua!("drain", "unfinished", "update"), group);
            let call = chunk
                .iter()
                .fold(call.arg(PendingMessage::EFFECTS_NOTE), message::write_update);
            let mut connection = self.db.connection().await?;
            let are_valid: Vec<bool> = connection.call(None, &call, "update leased messages").await?;
            if let Some(wait_for) = self.guards.wait_for.filter(|_| are_valid.contains(&true)) {
                wait_for.wait(&mut connection, None).await?;
            }
            results.extend(are_valid);
        }
        Ok(results)
    }

    pub(crate) async fn blocked_keys(
        &self,
        tx: &mut RedisTx,
        group: &ConsumerGroup,
        keys: &[String],
    ) -> Result<Vec<String>> {
        let lookup = self.db.script(lua!("blocked_keys"), group).arg(keys);
        let blocked: Vec<bool> = tx.connection.call(None, &lookup, "look up ordering keys").await?;
        let keys = keys.iter().zip(blocked);
        let blocked = keys.filter(|(key, blocked)| *blocked || tx.ordering_keys.contains(*key));
        Ok(blocked.map(|(key, _)| key.clone()).collect())
    }

    pub(crate) async fn find(&self, key: &Key) -> Result<Option<PendingMessage>> {
        let find = self.db.script_for(lua!("find"), key);
        let fields: Fields = self.db.call(&find, "look up a pending message").await?;
        if fields.is_empty() {
            self.require_no_old_dead_letters(key.group()).await?;
        }
        message::read_if_found(key.group(), &fields)
    }

    /// Adds a script to `tx` that stores `messages` on commit. They must belong to one group, and the caller must
    /// already have watched their keys and checked that no other consumer holds a lease on them.
    pub(crate) fn park_at_commit(&self, tx: &mut RedisTx, messages: &[(&PendingMessage, Duration)]) {
        let Some((first, _)) = messages.first() else { return };
        let mut park = self.db.script(lua!("wake", "park"), &first.group);
        for &(pending, delay) in messages {
            park = message::write(park, pending, delay, None);
            tx.pending.insert(pending.key(), Some(without_payload(pending)));
            if pending.state != PendingState::Dead || pending.blocks_key {
                tx.ordering_keys.extend(pending.ordering_key.clone());
            }
        }
        tx.change(park.with_text(), Vec::new());
    }

    /// Appends each lease's message id and fencing token to `call`.
    ///
    /// Redis cannot roll back, so an earlier failed commit may have left changes to these messages behind. Reverts any
    /// such changes first.
    async fn with_leases(&self, call: ScriptCall, group: &ConsumerGroup, leases: &[Lease]) -> Result<ScriptCall> {
        let ids: Vec<MessageId> = leases.iter().map(|lease| lease.id).collect();
        self.guards.finish_undos(group, &ids).await?;
        Ok(call.args(leases.iter().map(|lease| (lease.id.to_string(), lease.token))))
    }

    /// Watches the messages' hashes and runs the `read` script on them. The commit then fails if any of the messages
    /// changes. Renewing a lease does not count as a change.
    async fn watch<T: FromRedisValue>(
        &self,
        tx: &mut RedisTx,
        group: &ConsumerGroup,
        leases: &[Lease],
        read: ScriptCall,
    ) -> Result<T> {
        let read = self.with_leases(read, group, leases).await?;
        let mut watch = cmd("WATCH");
        for lease in leases {
            watch.arg(self.db.keys.pending(group, lease.id));
        }
        tx.connection.call(Some(watch), &read, "look up pending messages").await
    }

    /// Runs a script that changes messages, and waits for the replicas if the store is configured to.
    pub(crate) async fn change_durably<T: FromRedisValue>(
        &self,
        group: &ConsumerGroup,
        ids: &[MessageId],
        change: &ScriptCall,
    ) -> Result<T> {
        self.require_no_old_dead_letters(group).await?;
        self.guards.finish_undos(group, ids).await?;
        let mut connection = self.db.connection().await?;
        let reply = connection.call(None, change, "change a message").await?;
        self.guards.confirm(&mut connection).await?;
        Ok(reply)
    }

    /// Fails if the group still has dead letters in the schema version 1 format, which our queries would silently miss.
    async fn require_no_old_dead_letters(&self, group: &ConsumerGroup) -> Result<()> {
        let Some(old) = self.db.old_keys().await? else {
            return Ok(());
        };
        let exists = cmd("EXISTS").arg(old.dead_letters(group)).take();
        if self.db.run(&exists, "look for old dead letters").await? {
            let message = "the group has dead letters of schema version 1; to migrate them, call `setup` or run \
                           `inbox setup` as a user who may run SCAN";
            return Err(Error::new(ErrorKind::Schema, message));
        }
        Ok(())
    }

    /// Rejects payloads that exceed the server's request size limits. Redis would respond to them by closing the
    /// connection, which we would mistake for an outage.
    pub(crate) async fn check_size(&self, messages: &[(&PendingMessage, Duration)]) -> Result<()> {
        /// Redis does not allow its request size limits to be set below this, so smaller payloads need no check.
        const MEGABYTE: usize = 1 << 20;
        let sizes = messages.iter().map(|(pending, _)| largest_field(pending));
        let largest = sizes.max().unwrap_or(0);
        if largest < MEGABYTE {
            return Ok(());
        }
        let names = ["proto-max-bulk-len", "client-query-buffer-limit"];
        let settings = self.db.settings(&names).await?;
        for name in names {
            let limit = settings.get(name).and_then(|limit| limit.parse().ok());
            if largest >= limit.unwrap_or(512 * MEGABYTE) {
                let message = format!("a payload of {largest} bytes is too large to store; raise the server's {name}");
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
        }
        Ok(())
    }
}

/// Returns a partial copy of a message that a transaction is about to store, without the payload.
///
/// The transaction keeps this copy. If it later calls `replace` for the same id, `replace` returns the copy as the
/// previous message.
fn without_payload(pending: &PendingMessage) -> PendingMessage {
    let mut message = Message::new(pending.message.id, []);
    message.headers = pending.message.headers.clone();
    message.attempt = pending.message.attempt;
    message.token = pending.message.token;
    let mut copy = PendingMessage::new(pending.group.clone(), message, pending.state);
    copy.lane.clone_from(&pending.lane);
    copy.notes.clone_from(&pending.notes);
    copy
}

/// Returns the size in bytes of the message's largest hash field, which is normally the payload.
///
/// If an operator has replaced the payload, a header holds the original payload, so the headers can be larger.
fn largest_field(pending: &PendingMessage) -> usize {
    let headers = pending
        .original_payload()
        .map_or(0, |_| pending.message.headers.to_json().len());
    headers.max(pending.message.payload.len())
}
