//! Lets the takes of a group take turns. No guarantee depends on this.
//!
//! The server cannot skip what another transaction has written. So takes that run at once would choose the same messages,
//! and learn that only after all their work. Instead, each first gets the group's lock: it inserts a document in a
//! transaction that it never commits. The others conflict with that, and pause without having read any message.
//!
//! The transaction of a crashed process stays open for a minute. So there is one document for each *slot* of time, and a
//! take has those of the current slot and the next.

use std::future::pending;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::future::{Either, join, select};
use inbox_core::{ConsumerGroup, ErrorKind, Result};
use mongodb::bson::{DateTime, doc};
use mongodb::options::{ReadConcern, WriteConcern};
use tokio::time::sleep;

use super::candidates::now_if_due;
use crate::connection::Connection;
use crate::error::During;
use crate::schema::time::later;
use crate::transaction::{Backoff, MongoTx};

const SLOT_MILLIS: i64 = 2_000;
const SLOT: Duration = Duration::from_millis(SLOT_MILLIS.unsigned_abs());
/// Longer than the turn of a crashed process lasts.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);
/// About the time of a small take.
const INITIAL_BACKOFF: Duration = Duration::from_millis(40);
/// While the turn is rarely free, more takes get no more messages, and their tries only cost the server time.
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// On a slow server, a pause also lasts this many times as long as the try. That leaves the server to the take whose turn it is.
const BACKOFF_LATENCY_FACTOR: u32 = 2;

pub(super) struct TakeLock<'g> {
    group: &'g ConsumerGroup,
    tx: MongoTx,
    /// The server's time just before the turn, when a message was due.
    pub(super) server_time: DateTime,
    /// When that time was read.
    read_at: Instant,
    /// The first slot that it does not have.
    next_slot: i64,
}

const fn slot_of(time: DateTime) -> i64 {
    time.timestamp_millis() / SLOT_MILLIS
}

impl<'g> TakeLock<'g> {
    /// Returns `None` if no message is due, or if other takes have been faster all the time.
    pub(super) async fn acquire(conn: &Connection, group: &'g ConsumerGroup) -> Result<Option<Self>> {
        let deadline = Instant::now() + ACQUIRE_TIMEOUT;
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut options = conn.transaction_options();
        options.read_concern = Some(ReadConcern::local());
        options.write_concern = Some(WriteConcern::nodes(1));
        while let Some(server_time) = now_if_due(conn, group).await? {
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
            join(backoff.wait(), sleep(min_delay)).await;
        }
        Ok(None)
    }

    /// Keeps the turn until `take` has ended.
    pub(super) async fn run<T>(mut self, take: impl Future<Output = T>) -> T {
        let renew = async {
            loop {
                sleep(SLOT / 4).await;
                if self
                    .extend(later(self.server_time, self.read_at.elapsed()))
                    .await
                    .is_err()
                {
                    // Without its turn, a take only risks a conflict.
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

    /// Gets the slot of `now` and the next.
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
        // If this fails, the turn ends with its slots.
        let _ = self.tx.roll_back().await;
    }
}
