//! Finds the due messages that a dequeue may be able to lease. Skips rows in the `behind` state, which are known to
//! wait for an earlier message with the same ordering key.

use futures_util::future::try_join_all;
use inbox_core::{ConsumerGroup, Result};
use mongodb::bson::{Bson, DateTime, Document, doc};
use serde::Deserialize;

use super::Search;
use super::plan::QueueName;
use crate::connection::{Connection, read};
use crate::error::During;
use crate::pending::READ;
use crate::schema::BY_LANE;
use crate::schema::record::Id;
use crate::schema::row::{Stage, stored_lane};

/// How many sources we query at once. Each has its own query, because only a top-level query accepts an index hint.
const CONCURRENT_QUERIES: usize = 8;

#[derive(Deserialize)]
pub(super) struct Candidate {
    pub(super) id: Id,
    pub(super) queue: Option<String>,
    /// The rank of the source in which we found the message.
    #[serde(skip)]
    pub(super) rank: usize,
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
    /// Sorted by the rank of their source, and then by due time.
    pub(super) all: Vec<Candidate>,
    /// The ranks of the sources whose query reached its limit, so that more messages may be due.
    pub(super) full_windows: Vec<usize>,
}

#[derive(Deserialize)]
struct First {
    now: DateTime,
    available_at: DateTime,
    lane: Option<String>,
}

/// Returns the server's time if one of the search's sources may have a due message. Also tells the search whether the
/// group has named lanes. Without them, this costs a single index lookup.
pub(super) async fn now_if_due(
    conn: &Connection,
    group: &ConsumerGroup,
    search: &mut Search<'_>,
) -> Result<Option<DateTime>> {
    // The first message in this order is in a named lane if any is. Otherwise, it is the earliest of the group.
    let stages = Stage::any_of(&[Stage::Waiting, Stage::Running]);
    let pipeline = vec![
        doc! { "$match": { "_id.group": group.as_str(), "state": stages } },
        doc! { "$sort": { "lane": -1, "available_at": 1 } },
        doc! { "$limit": 1 },
        doc! { "$project": { "_id": 0, "lane": 1, "available_at": 1, "now": "$$NOW" } },
    ];
    let first: Option<First> = read(&conn.pending, BY_LANE, pipeline).await.during(READ)?.pop();
    search.has_named_lanes = first.as_ref().is_some_and(|first| first.lane.is_some());
    let Some(First { now, available_at, .. }) = first.filter(|_| search.limit > 0) else {
        return Ok(None);
    };
    if !search.has_named_lanes {
        return Ok((available_at <= now).then_some(now));
    }
    // Closed lanes can hold due messages for hours. They must not make each poll contend for the group's lock.
    let lanes: Vec<Option<&str>> = search
        .sources
        .iter()
        .filter_map(|source| source.lane)
        .map(stored_lane)
        .collect();
    let any = [None, Some(doc! { "$in": lanes })].map(|lane| {
        let pipeline = vec![
            doc! { "$match": due_filter(group, lane.map(Bson::from), now) },
            doc! { "$limit": 1 },
            doc! { "$project": { "_id": 0, "state": 1 } },
        ];
        read::<Document>(&conn.pending, BY_LANE, pipeline)
    });
    let found = try_join_all(any).await.during(READ)?;
    Ok(found.iter().any(|rows| !rows.is_empty()).then_some(now))
}

impl Candidates {
    /// Reads the sources in order, until they certainly have enough messages.
    pub(super) async fn find(
        conn: &Connection,
        group: &ConsumerGroup,
        search: &Search<'_>,
        now: DateTime,
    ) -> Result<Self> {
        let (mut all, mut full_windows, mut certain) = (Vec::new(), Vec::new(), 0);
        let may_exist = |rank: &usize| search.has_named_lanes || search.sources[*rank].lane.is_none_or(str::is_empty);
        let ranks: Vec<usize> = (0..search.sources.len()).filter(may_exist).collect();
        for ranks in ranks.chunks(CONCURRENT_QUERIES) {
            let queries: Vec<_> = ranks.iter().map(|rank| due(conn, group, search, *rank, now)).collect();
            let results = try_join_all(queries).await?;
            for (&rank, found) in ranks.iter().zip(results) {
                let source = &search.sources[rank];
                full_windows.extend((found.len() >= source.window as usize).then_some(rank));
                // A message with an ordering key may have to wait for its turn.
                let unkeyed = found.iter().filter(|candidate| candidate.queue.is_none());
                certain += unkeyed.take(source.quota as usize).count();
                all.extend(found.into_iter().map(|candidate| Candidate { rank, ..candidate }));
            }
            if certain >= search.limit as usize {
                break;
            }
        }
        Ok(Self { now, all, full_windows })
    }

    pub(super) fn found_in(&self, rank: usize) -> u32 {
        let found = self.all.iter().filter(|candidate| candidate.rank == rank);
        u32::try_from(found.count()).unwrap_or(u32::MAX)
    }
}

/// Matches the due waiting messages whose lane matches `lane`, or the expired leases of all lanes for `None`.
fn due_filter(group: &ConsumerGroup, lane: Option<Bson>, now: DateTime) -> Document {
    let mut filter = doc! { "_id.group": group.as_str(), "state": Stage::Running, "available_at": { "$lte": now } };
    if let Some(lane) = lane {
        filter.extend(doc! { "state": Stage::Waiting, "lane": lane });
    }
    filter
}

async fn due(
    conn: &Connection,
    group: &ConsumerGroup,
    search: &Search<'_>,
    rank: usize,
    now: DateTime,
) -> Result<Vec<Candidate>> {
    let source = &search.sources[rank];
    if source.lane.is_none() && !search.takes_expired() {
        return Ok(Vec::new());
    }
    // For expired leases, the server skips from lane to lane, and sorts what it finds. Few messages run at once.
    let mut filter = due_filter(group, source.lane.map(|lane| stored_lane(lane).into()), now);
    if !search.skipped.is_empty() {
        let queues: Vec<&str> = search.skipped.iter().filter_map(QueueName::queue).collect();
        let ids: Vec<Id> = search.skipped.iter().filter_map(QueueName::unkeyed).map(Id).collect();
        filter.extend(doc! { "queue": { "$nin": queues }, "_id.id": { "$nin": ids } });
    }
    let pipeline = vec![
        doc! { "$match": filter },
        doc! { "$sort": { "available_at": 1, "position": 1 } },
        doc! { "$limit": source.window },
        doc! { "$project": { "_id": 0, "id": "$_id.id", "queue": 1 } },
    ];
    read(&conn.pending, BY_LANE, pipeline).await.during(READ)
}
