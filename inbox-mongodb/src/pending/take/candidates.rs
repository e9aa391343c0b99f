//! Finds the due messages that a dequeue may be able to lease. Skips rows in the `behind` state, which are known to
//! wait for an earlier message with the same ordering key.

use futures_util::future::try_join;
use inbox_core::{ConsumerGroup, Result};
use mongodb::bson::{DateTime, doc};
use serde::Deserialize;

use super::Search;
use super::plan::QueueName;
use crate::connection::{Connection, read};
use crate::error::During;
use crate::pending::READ;
use crate::schema::BY_TIME;
use crate::schema::record::Id;
use crate::schema::row::Stage;

#[derive(Deserialize)]
pub(super) struct Candidate {
    pub(super) id: Id,
    pub(super) queue: Option<String>,
}

impl Candidate {
    pub(super) fn name(&self) -> QueueName {
        self.queue
            .clone()
            .map_or(QueueName::Unkeyed(self.id.0), QueueName::Queue)
    }
}

/// Due messages that we may be able to lease. They are read outside a transaction and can be stale, so they only tell
/// us which queues to inspect.
pub(super) struct Candidates {
    pub(super) now: DateTime,
    /// Messages with an expired lease, followed by waiting messages. Each part is sorted by due time.
    pub(super) all: Vec<Candidate>,
    /// Whether a query reached its limit, so that more messages may be due.
    pub(super) is_window_full: bool,
}

#[derive(Deserialize)]
struct Earliest {
    now: DateTime,
    available_at: DateTime,
}

/// Returns the server's time if any message of the group is due. Costs a single index lookup.
pub(super) async fn now_if_due(conn: &Connection, group: &ConsumerGroup) -> Result<Option<DateTime>> {
    let stages = Stage::any_of(&[Stage::Waiting, Stage::Running]);
    let pipeline = vec![
        doc! { "$match": { "_id.group": group.as_str(), "state": stages } },
        doc! { "$sort": { "available_at": 1 } },
        doc! { "$limit": 1 },
        doc! { "$project": { "_id": 0, "available_at": 1, "now": "$$NOW" } },
    ];
    let earliest: Vec<Earliest> = read(&conn.pending, BY_TIME, pipeline).await.during(READ)?;
    let due = earliest.first().filter(|first| first.available_at <= first.now);
    Ok(due.map(|first| first.now))
}

impl Candidates {
    pub(super) async fn find(conn: &Connection, group: &ConsumerGroup, search: &Search, now: DateTime) -> Result<Self> {
        let due = |stage| due(conn, group, search, stage, now);
        let (mut all, waiting) = try_join(due(Stage::Running), due(Stage::Waiting)).await?;
        let is_window_full = all.len().max(waiting.len()) >= search.window as usize;
        all.extend(waiting);
        Ok(Self {
            now,
            all,
            is_window_full,
        })
    }

    pub(super) fn len(&self) -> u32 {
        u32::try_from(self.all.len()).unwrap_or(u32::MAX)
    }
}

async fn due(
    conn: &Connection,
    group: &ConsumerGroup,
    search: &Search,
    stage: Stage,
    now: DateTime,
) -> Result<Vec<Candidate>> {
    if stage == Stage::Running && !search.takes_expired() {
        return Ok(Vec::new());
    }
    let mut filter = doc! { "_id.group": group.as_str(), "state": stage, "available_at": { "$lte": now } };
    if !search.skipped.is_empty() {
        let queues: Vec<&str> = search.skipped.iter().filter_map(QueueName::queue).collect();
        let ids: Vec<Id> = search.skipped.iter().filter_map(QueueName::unkeyed).map(Id).collect();
        filter.extend(doc! { "queue": { "$nin": queues }, "_id.id": { "$nin": ids } });
    }
    let pipeline = vec![
        doc! { "$match": filter },
        doc! { "$sort": { "available_at": 1, "position": 1 } },
        doc! { "$limit": search.window },
        doc! { "$project": { "_id": 0, "id": "$_id.id", "queue": 1 } },
    ];
    read(&conn.pending, BY_TIME, pipeline).await.during(READ)
}
