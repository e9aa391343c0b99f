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
use crate::transaction::{MongoTx, Pauses};

const SLOT_MILLIS: i64 = 2_000;
const SLOT: Duration = Duration::from_millis(SLOT_MILLIS.unsigned_abs());
/// Longer than the turn of a crashed process lasts.
const LONGEST_WAIT: Duration = Duration::from_secs(5);
/// About the time of a small take.
const FIRST_PAUSE: Duration = Duration::from_millis(40);
/// While the turn is rarely free, more takes get no more messages, and their tries only cost the server time.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// On a slow server, a pause also lasts this many times as long as the try. That leaves the server to the take whose turn it is.
const PAUSE_PER_TRY: u32 = 2;

pub(super) struct Turn<'g> {
    group: &'g ConsumerGroup,
    tx: MongoTx,
    /// The server's time just before the turn, when a message was due.
    pub(super) began: DateTime,
    /// When that time was read.
    read_at: Instant,
    /// The first slot that it does not have.
    next_slot: i64,
}

const fn slot_of(time: DateTime) -> i64 {
    time.timestamp_millis() / SLOT_MILLIS
}

impl<'g> Turn<'g> {
    /// Returns `None` if no message is due, or if other takes have been faster all the time.
    pub(super) async fn wait(conn: &Connection, group: &'g ConsumerGroup) -> Result<Option<Self>> {
        let end = Instant::now() + LONGEST_WAIT;
        let mut pauses = Pauses::between(FIRST_PAUSE, LONGEST_PAUSE);
        let mut options = conn.transaction_options();
        options.read_concern = Some(ReadConcern::local());
        options.write_concern = Some(WriteConcern::nodes(1));
        while let Some(began) = now_if_due(conn, group).await? {
            let read_at = Instant::now();
            let mut turn = Self {
                group,
                read_at,
                tx: MongoTx::begin(conn, options.clone()).await?,
                began,
                next_slot: slot_of(began),
            };
            let Err(error) = turn.extend(began).await else {
                return Ok(Some(turn));
            };
            turn.end().await;
            if error.kind() != ErrorKind::Conflict {
                return Err(error);
            }
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            let rest = left.min(read_at.elapsed() * PAUSE_PER_TRY);
            join(pauses.next(), sleep(rest)).await;
        }
        Ok(None)
    }

    /// Keeps the turn until `take` has ended.
    pub(super) async fn run<T>(mut self, take: impl Future<Output = T>) -> T {
        let keep = async {
            loop {
                sleep(SLOT / 4).await;
                if self.extend(later(self.began, self.read_at.elapsed())).await.is_err() {
                    // Without its turn, a take only risks a conflict.
                    return pending().await;
                }
            }
        };
        let taken = match select(pin!(take), pin!(keep)).await {
            Either::Left((taken, _)) | Either::Right((taken, _)) => taken,
        };
        self.end().await;
        taken
    }

    /// Gets the slot of `now` and the next.
    async fn extend(&mut self, now: DateTime) -> Result<()> {
        let slots = self.next_slot..slot_of(now) + 2;
        if slots.is_empty() {
            return Ok(());
        }
        self.next_slot = slots.end;
        let lock = |slot| doc! { "_id": { "turn": self.group.as_str(), "slot": slot } };
        let locks = slots.map(lock);
        let conn = self.tx.conn.clone();
        let work = self.tx.work(&conn).await?;
        let inserted = conn.pending.insert_many(locks).session(work.session).await;
        let inserted = inserted.during("take pending messages").map(drop);
        self.tx.leave(inserted.clone().err());
        inserted
    }

    async fn end(self) {
        // If this fails, the turn ends with its slots.
        let _ = self.tx.roll_back().await;
    }
}
