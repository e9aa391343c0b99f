//! Stores pending messages: retries, dead letters and leases.
//!
//! The hash `inbox:pending:ID:GROUP` contains a message. Sorted sets contain message ids, sorted by a time in
//! microseconds since 1970:
//!
//! | sorted set | messages | time |
//! | --- | --- | --- |
//! | `inbox:waiting:GROUP` | waiting messages | when they are due |
//! | `inbox:running:GROUP`, `inbox:leased:GROUP` | messages with a lease | when the lease ends |
//! | `inbox:dead:GROUP` | dead letters | when they were parked |
//! | `inbox:discarded:GROUP` | discarded messages | when they were discarded |
//! | `inbox:created:GROUP` | all of these | when they were parked |
//! | `inbox:created-STATE:GROUP` | messages in this state | when they were parked |
//! | `inbox:order:LENGTH:KEY:GROUP` | the queue of this ordering key | when they were parked |
//!
//! The queue of a key has its waiting and running messages, and the dead letters that block it. Nothing else marks
//! those, so earlier versions also keep the key blocked. Only the first message of a queue can be due. The others have
//! negative times in `inbox:waiting` and `inbox:running`.
//!
//! The set `inbox:groups` contains the groups that have pending messages.
//!
//! The hash of a discarded message expires together with its record. The sorted sets are cleaned up later.
//!
//! Transactions watch the hash. Renewing a lease does not change it, because only a sorted set contains the
//! lease's end.

pub(crate) mod bring_forward;
pub(crate) mod operators;
mod replace;

use std::slice;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_core::store::Due;
use inbox_core::store::internal::with_single_forms;
use inbox_core::{
    Acquired, ConsumerGroup, Error, ErrorKind, InFlight, Key, Lease, Message, MessageId, Pending, PendingChange,
    PendingCounts, PendingMessage, PendingState, Result, Revision, ScanPage, Scanned, Take, from_ticks,
};
use redis::{FromRedisValue, cmd};

use crate::check::read_settings;
use crate::claim::MAX_CLAIMS;
use crate::listen::listen;
use crate::message::{self, Fields, micros};
use crate::record::{self, MICROSECOND};
use crate::script::{self, Call};
use crate::store::RedisInbox;
use crate::tx::{Change, RedisTx};

with_single_forms!(
    RedisTx,
    impl Pending for RedisInbox {
        async fn park_batch(&self, tx: &mut RedisTx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
            let Some((PendingMessage { group, .. }, _)) = messages.first() else {
                return Ok(Vec::new());
            };
            self.check_size(messages).await?;
            let leases: Vec<Lease> = messages.iter().map(|(pending, _)| pending.message.lease()).collect();
let is_taken = self.shared.script(&script::IS_TAKEN, group);
            let is_taken: Vec<bool> = self.watch(tx, group, &leases, is_taken).await?;
            let free = messages.iter().zip(&is_taken).filter(|(_, is_taken)| !**is_taken);
            self.park_at_commit(tx, &free.map(|(message, _)| *message).collect::<Vec<_>>());
            Ok(is_taken.into_iter().map(|is_taken| !is_taken).collect())
        }

        /// Takes at most 1,000 messages, because more would block the server.
        async fn take_batch(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
            let limit = MAX_CLAIMS.min(take.limit as usize);
            let call = self
                .shared
                .script(&script::TAKE, group)
                .arg((limit, take.per_key, micros(take.lease)))
                .arg((take.bytes, take.isolates_interrupted));
            let taken: Vec<Fields> = self.shared.call(&call, "take due messages").await?;
            message::read_all(group, &taken)
        }

        async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
            let old_record = self.schema.old_record(&self.shared, key).await?;
            let acquire = self
                .shared
                .script_for(&script::ACQUIRE, key)
                .arg((micros(lease), old_record));
            let (record, remaining, token, attempt): (Option<String>, u64, i64, u32) =
                self.change_durably(key, &acquire).await?;
            Ok(match record {
                Some(record) => Acquired::Duplicate(record::read(&self.key(key.group(), key.id()), &record)?),
                None if token == 0 => Acquired::InFlight(InFlight::new().retry_after(Duration::from_micros(remaining))),
                None => Acquired::Leased(Lease {
                    id: key.id(),
                    token,
                    attempt,
                }),
            })
        }

        async fn settle_batch(
            &self,
            tx: &mut RedisTx,
            group: &ConsumerGroup,
            leases: &[Lease],
        ) -> Result<Vec<Option<PendingState>>> {
            if leases.is_empty() {
                return Ok(Vec::new());
            }
            let find = self.shared.script(&script::FIND_LEASED, group);
            let (now, found): (i64, Vec<(Option<String>, Fields)>) = self.watch(tx, group, leases, find).await?;
            let now = from_ticks(now, MICROSECOND).unwrap_or(UNIX_EPOCH);
            let mut settle = self.shared.script(&script::SETTLE, group);
            let mut undos = Vec::new();
            let mut states = Vec::with_capacity(leases.len());
            for (record, fields) in found {
                let pending = message::read(group, &fields)?;
                states.push(pending.as_ref().map(|pending| pending.state));
                let Some(pending) = pending else { continue };
                tx.pending.insert(pending.key(), None);
                let mut new_record = String::new();
                // A running message has a record since it was parked. A leased one needs no undo: the broker still has it,
                // and its redelivery is new without the record.
                if pending.state == PendingState::Running {
                    new_record.extend(record.map(|record| record::with_time(&record, now)));
                    let undo = self
                        .shared
                        .script_for(&script::UNDO_SETTLE, &pending.key())
                        .arg(&new_record);
                    let undo = message::write(undo, &pending, Duration::ZERO, Some(pending.created_at));
                    undos.push((pending.key(), undo));
                }
                settle = settle.arg((pending.message.id.to_string(), new_record));
            }
            if states.iter().any(Option::is_some) {
                let command = settle.with_text();
                tx.changes.push(Change { command, undos });
            }
            Ok(states)
        }

        async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
            let renew = self.shared.script(&script::RENEW, group).arg(micros(duration));
            let renew = self.with_leases(renew, group, leases).await?;
            self.shared.call(&renew, "renew leases").await
        }

        async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool> {
            let next = retry_after.map_or_else(|| PendingState::Dead.as_str().into(), |delay| micros(delay).to_string());
            self.end_attempt(key, token, error, &next).await
        }

        async fn replace(
            &self,
            tx: &mut RedisTx,
            key: &Key,
            new: Option<(&PendingMessage, Due)>,
        ) -> Result<Option<PendingMessage>> {
            self.replace_at_commit(tx, key, new).await
        }

        async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
            self.end_attempt(key, token, error, message::BLOCKING).await
        }

        /// Subscribes to the channel `PREFIX:due:GROUP`, on one connection for all groups of the store. Returns `Ok` if the
        /// server does not allow that.
        async fn listen(&self, group: &ConsumerGroup, wake: &(dyn Fn() + Send + Sync)) -> Result<()> {
            listen(&self.shared, group, wake).await
        }

        async fn blocked_keys(&self, tx: &mut RedisTx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
            let look = self.shared.script(&script::BLOCKED_KEYS, group).arg(keys);
            let blocked: Vec<bool> = tx.connection.call(None, &look, "look up ordering keys").await?;
            let blocked = keys
                .iter()
                .zip(blocked)
                .filter(|(key, blocked)| *blocked || tx.ordering_keys.contains(*key));
            Ok(blocked.map(|(key, _)| key.clone()).collect())
        }

        async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
            let find = self.shared.script_for(&script::FIND, key);
            let fields: Fields = self.shared.call(&find, "look up a pending message").await?;
            if fields.is_empty() {
                self.schema.require_no_old_letters(&self.shared, key.group()).await?;
            }
            message::read(key.group(), &fields)
        }

        async fn list_pending(
            &self,
            group: &ConsumerGroup,
            state: Option<PendingState>,
            after: Option<&PendingMessage>,
            limit: u32,
        ) -> Result<Vec<PendingMessage>> {
            operators::list_pending(slice::from_ref(self), group, state, after, limit).await
        }

        async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
            self.schema.require_no_old_letters(&self.shared, group).await?;
            let count = self
                .shared
                .script(&script::COUNT, group)
                .args(PendingState::ALL.map(PendingState::as_str));
            let numbers: Vec<(u64, Option<i64>)> = self.shared.call(&count, "count pending messages").await?;
            let mut counts = PendingCounts::default();
            for (state, (number, oldest)) in PendingState::ALL.into_iter().zip(numbers) {
                counts.set(state, number, oldest.and_then(|oldest| from_ticks(oldest, MICROSECOND)));
            }
            Ok(counts)
        }

        async fn bring_forward(
            &self,
            group: &ConsumerGroup,
            reason: &str,
            from: SystemTime,
            limit: u32,
        ) -> Result<Vec<SystemTime>> {
            bring_forward::bring_forward(slice::from_ref(self), group, reason, from, limit).await
        }

        async fn scan_pending(&self, group: &ConsumerGroup, page: ScanPage<'_>) -> Result<Vec<Scanned>> {
            operators::scan_pending(slice::from_ref(self), group, page).await
        }

        async fn change_batch(
            &self,
            group: &ConsumerGroup,
            change: PendingChange,
            messages: &[Revision],
        ) -> Result<Vec<bool>> {
            operators::change_batch(slice::from_ref(self), group, change, messages).await
        }

        async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
            operators::repair(slice::from_ref(self), repaired).await
        }
    }
);

impl RedisInbox {
    /// Makes the commit store messages of one group. The caller has watched them, and seen that nobody has a lease.
    pub(crate) fn park_at_commit(&self, tx: &mut RedisTx, messages: &[(&PendingMessage, Duration)]) {
        let Some((first, _)) = messages.first() else { return };
        let mut park = self.shared.script(&script::PARK, &first.group);
        for &(pending, delay) in messages {
            park = message::write(park, pending, delay, None);
            tx.pending.insert(pending.key(), Some(without_payload(pending)));
            if pending.state != PendingState::Dead || pending.blocks_key {
                tx.ordering_keys.extend(pending.ordering_key.clone());
            }
        }
        tx.changes.push(park.with_text().into());
    }

    /// Ends a lease after a failed attempt. `next` is the delay in microseconds, or the state of a dead letter.
    async fn end_attempt(&self, key: &Key, token: i64, error: &str, next: &str) -> Result<bool> {
        self.shared.finish_undos(key.group(), &[key.id()]).await?;
        let fail = self.shared.script_for(&script::FAIL, key).arg((token, error, next));
        self.shared.call(&fail, "store a failed attempt").await
    }

    /// Ends leases without counting their attempts. Without a `reason`, the messages keep their errors.
    pub(crate) async fn give_back(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: Option<&str>,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        let arguments = (micros(delay), reason.is_some(), reason.unwrap_or_default());
        let release = self.shared.script(&script::RELEASE, group).arg(arguments);
        let release = self.with_leases(release, group, leases).await?;
        self.shared.call(&release, "release leases").await
    }

    /// Adds the ids and tokens of leases to a call, after it has finished the undos of their messages.
    async fn with_leases(&self, call: Call, group: &ConsumerGroup, leases: &[Lease]) -> Result<Call> {
        let ids: Vec<MessageId> = leases.iter().map(|lease| lease.id).collect();
        self.shared.finish_undos(group, &ids).await?;
        Ok(call.args(leases.iter().map(|lease| (lease.id.to_string(), lease.token))))
    }

    /// Watches messages, and runs a script that reads them. If one changes before the commit, the commit fails.
    /// Renewing a lease does not count as a change.
    async fn watch<T: FromRedisValue>(
        &self,
        tx: &mut RedisTx,
        group: &ConsumerGroup,
        leases: &[Lease],
        read: Call,
    ) -> Result<T> {
        let read = self.with_leases(read, group, leases).await?;
        let mut watch = cmd("WATCH");
        for lease in leases {
            watch.arg(self.shared.keys.pending(group, lease.id));
        }
        tx.connection.call(Some(watch), &read, "look up pending messages").await
    }

    /// Runs a script that changes a message, and waits for the replicas.
    ///
    /// Taking, renewing, failing and releasing do not wait. If a failover loses them, the message is only taken again.
    pub(crate) async fn change_durably<T: FromRedisValue>(&self, key: &Key, change: &Call) -> Result<T> {
        self.change_all_durably(key.group(), &[key.id()], change).await
    }

    async fn change_all_durably<T: FromRedisValue>(
        &self,
        group: &ConsumerGroup,
        ids: &[MessageId],
        change: &Call,
    ) -> Result<T> {
        self.schema.require_no_old_letters(&self.shared, group).await?;
        self.shared.finish_undos(group, ids).await?;
        let mut connection = self.shared.connection().await?;
        let reply = connection.call(None, change, "change a message").await?;
        self.shared.confirm(&mut connection).await?;
        Ok(reply)
    }

    /// Refuses payloads for which the server would close the connection, because that would look like an outage.
    pub(crate) async fn check_size(&self, messages: &[(&PendingMessage, Duration)]) -> Result<()> {
        /// The lowest value of both limits.
        const MEGABYTE: usize = 1 << 20;
        let largest = messages
            .iter()
            .map(|(pending, _)| largest_field(pending))
            .max()
            .unwrap_or(0);
        if largest < MEGABYTE {
            return Ok(());
        }
        let names = ["proto-max-bulk-len", "client-query-buffer-limit"];
        let settings = read_settings(&self.shared, &names).await?;
        for name in names {
            let limit = settings
                .get(name)
                .and_then(|limit| limit.parse().ok())
                .unwrap_or(512 * MEGABYTE);
            if largest >= limit {
                let message = format!("a payload of {largest} bytes is too large to store; raise the server's {name}");
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
        }
        Ok(())
    }
}

/// Copies what the answer of a later `replace` needs.
fn without_payload(pending: &PendingMessage) -> PendingMessage {
    let (stored, mut message) = (&pending.message, Message::new(pending.message.id, []));
    message.headers = stored.headers.clone();
    (message.attempt, message.token) = (stored.attempt, stored.token);
    PendingMessage::new(pending.group.clone(), message, pending.state)
}

/// Returns the size of the payload, or that of the headers if they contain a larger original payload.
fn largest_field(pending: &PendingMessage) -> usize {
    let headers = pending
        .original_payload()
        .map_or(0, |_| pending.message.headers.to_json().len());
    headers.max(pending.message.payload.len())
}
