//! A per-group lock that serializes dequeues. It is only an optimization: correctness does not depend on it.
//!
//! MongoDB has no equivalent of `SKIP LOCKED`, so concurrent dequeues would choose the same messages and only notice
//! the conflict after doing all the work. Instead, a dequeue first inserts a lock document in a transaction that it
//! never commits. Other dequeues get a write conflict on that document, and back off before reading any messages.
//!
//! A crashed process leaves its transaction open for a minute. To make the lock expire sooner, time is divided into
//! two-second *slots*, each with its own lock document. The holder inserts the documents for the current and the next
//! slot, and adds more while it runs. If it crashes, the lock is free again once those slots have passed.

use std::future::pending;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use inbox_core::{ConsumerGroup, ErrorKind, Result};
use mongodb::bson::{DateTime, doc};
use mongodb::options::{ReadConcern, WriteConcern};
use tokio::time::sleep;

use super::Search;
use super::candidates::now_if_due;
use crate::connection::Connection;
use crate::error::During;
use crate::schema::time::later;
use crate::transaction::{MongoTx, delays};

const SLOT_MILLIS: i64 = 2_000;
const SLOT: Duration = Duration::from_millis(SLOT_MILLIS.unsigned_abs());
/// How long to wait for the lock. This exceeds the four seconds for which a crashed process can still hold it.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);
/// Roughly the duration of a small dequeue.
const INITIAL_BACKOFF: Duration = Duration::from_millis(40);
/// The backoff can grow this long because, under heavy lock contention, retrying sooner does not dequeue more messages
/// and only adds server load.
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Back off for at least this multiple of the failed attempt's latency, so that a slow server can spend its time on the
/// lock holder.
const BACKOFF_LATENCY_FACTOR: u32 = 2;

pub(super) struct TakeLock<'g> {
    group: &'g ConsumerGroup,
    tx: MongoTx,
    /// The server's time, read just before we acquired the lock.
    pub(super) server_time: DateTime,
    /// The local time at which `server_time` was read.
    read_at: Instant,
    /// The first time slot that we have not locked yet.
    next_slot: i64,
}

const fn slot_of(time: DateTime) -> i64 {
    time.timestamp_millis() / SLOT_MILLIS
}

impl<'g> TakeLock<'g> {
    /// Acquires the group's lock, retrying with backoff. Returns `None` if no message is due, or if the lock is still
    /// contended after `ACQUIRE_TIMEOUT`.
    pub(super) async fn acquire(
        conn: &Connection,
        group: &'g ConsumerGroup,
        search: &mut Search<'_>,
    ) -> Result<Option<Self>> {
        let deadline = Instant::now() + ACQUIRE_TIMEOUT;
        let mut backoff = delays(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut options = conn.transaction_options();
        options.read_concern = Some(ReadConcern::local());
        options.write_concern = Some(WriteConcern::nodes(1));
        while let Some(server_time) = now_if_due(conn, group, search).await? {
            let read_at = Instant::now();
            let mut lock = Self {
                group,
                read_at,
                tx: MongoTx::begin(conn, options.clone()).await?,
                server_time,
                next_slot: slot_of(server_time),
            };
            let Err(error) = lock.extend(server_time).await else {
                return Ok(Some(lock));
            };
            lock.release().await;
            if error.kind() != ErrorKind::Conflict {
                return Err(error);
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                break;
            }
            let min_delay = remaining.min(read_at.elapsed() * BACKOFF_LATENCY_FACTOR);
            sleep(backoff.next().unwrap_or(MAX_BACKOFF).max(min_delay)).await;
        }
        Ok(None)
    }

    /// Runs `take` while periodically renewing the lock, then releases the lock.
    pub(super) async fn run<T>(mut self, take: impl Future<Output = T>) -> T {
        let renew = async {
            loop {
                sleep(SLOT / 4).await;
                if self
                    .extend(later(self.server_time, self.read_at.elapsed()))
                    .await
                    .is_err()
                {
                    // Stop renewing but let the dequeue continue. Without the lock, it only risks a write conflict.
                    return pending().await;
                }
            }
        };
        let taken = match select(pin!(take), pin!(renew)).await {
            Either::Left((taken, _)) | Either::Right((taken, _)) => taken,
        };
        self.release().await;
        taken
    }

    /// Extends the lock by inserting one lock document per time slot (a period of `SLOT_MILLIS`). Afterward, we hold
    /// the slot that contains `now` and the slot after it.
    async fn extend(&mut self, now: DateTime) -> Result<()> {
        let slots = self.next_slot..slot_of(now) + 2;
        if slots.is_empty() {
            return Ok(());
        }
        self.next_slot = slots.end;
        let slot_document = |slot| doc! { "_id": { "turn": self.group.as_str(), "slot": slot } };
        let documents = slots.map(slot_document);
        let conn = self.tx.conn.clone();
        let ops = self.tx.ops(&conn).await?;
        let inserted = conn.pending.insert_many(documents).session(ops.session).await;
        let inserted = inserted.during("take pending messages").map(drop);
        self.tx.leave(inserted.clone().err());
        inserted
    }

    async fn release(self) {
        // Ignore a failed rollback: the lock then expires by itself within a few seconds.
        let _ = self.tx.roll_back().await;
    }
}
