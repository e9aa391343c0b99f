//! Applies a dequeue round's plan with a single `update` command.

use std::collections::HashMap;
use std::time::Duration;

use inbox_core::{ConsumerGroup, MessageId, PendingMessage, Result};
use mongodb::bson::{Document, doc};

use super::plan::{Plan, Queue, QueueName};
use crate::error::During;
use crate::pending::lease::revocation;
use crate::pending::queue::promotion;
use crate::schema::BY_ID;
use crate::schema::record::ids_filter;
use crate::schema::row::{Row, RowMetadata, Stage};
use crate::schema::time::from_now;
use crate::transaction::TxOps;

const ACTION: &str = "take pending messages";

/// Applies `plan` and returns the leased messages, each with the state that it had before the lease.
pub(super) async fn write(
    ops: &mut TxOps<'_, '_>,
    group: &ConsumerGroup,
    plan: &Plan,
    lease: Duration,
) -> Result<Vec<PendingMessage>> {
    let marks = marks(ops, group, plan).await?;
    ops.set_each(ACTION, group, changes(plan, marks, lease)).await?;

    let leased: Vec<&RowMetadata> = plan.queues.iter().flat_map(Queue::leased).collect();
    if leased.is_empty() {
        return Ok(Vec::new());
    }
    let ids: Vec<MessageId> = leased.iter().map(|row| row.id()).collect();
    let rows = ops.read(
        &ops.conn.pending,
        BY_ID,
        vec![doc! { "$match": ids_filter(group, &ids) }],
    );
    let rows: Vec<Row> = rows.await.during(ACTION)?;
    let mut rows: HashMap<MessageId, Row> = rows.into_iter().map(|row| (row.id(), row)).collect();
    let taken = leased.into_iter().filter_map(|before| {
        let mut row = rows.remove(&before.id())?;
        row.state = before.state;
        Some(row.into_message(group))
    });
    taken.collect()
}

fn changes(plan: &Plan, marks: Vec<MessageId>, lease: Duration) -> Vec<(Vec<MessageId>, Document)> {
    let queues = || plan.queues.iter();
    let revoked = RowMetadata::ids(queues().flat_map(Queue::revoked));
    let heads = RowMetadata::ids(queues().filter_map(|queue| queue.leased().first()));
    let followers = RowMetadata::ids(queues().flat_map(|queue| queue.leased().iter().skip(1)));
    let next = RowMetadata::ids(queues().filter_map(Queue::next));
    // Only one consumer at a time may lease from a queue. But two dequeues with different snapshots could choose
    // different messages of the queue, and their writes would not conflict. Each dequeue therefore writes the queue's
    // name to the `holds` field of the first message that it leases (`heads`). A unique index on `holds` lets only one
    // dequeue commit.
    //
    // The order matters: `revoked` and `followers` remove the `holds` of an expired lease before `heads` sets ours.
    vec![
        (revoked, revocation()),
        (followers, leasing(lease, "$$REMOVE")),
        (heads, leasing(lease, "$queue")),
        (next, promotion()),
        (marks, doc! { "state": Stage::Behind }),
    ]
}

fn leasing(lease: Duration, holds: &str) -> Document {
    doc! {
        "state": Stage::Running,
        "available_at": from_now(lease),
        "token": { "$max": [{ "$add": ["$token", 1] }, { "$multiply": [{ "$toLong": "$$NOW" }, 1_000] }] },
        "holds": holds,
    }
}

/// Returns the messages to mark as `behind`, a state that hides them from the search for due messages. These are the
/// waiting messages that come after the first unleased message of their queue.
///
/// The search that found them ran before this transaction and may be stale, so we read them again here. That is cheaper
/// than a conditional update per queue.
async fn marks(ops: &mut TxOps<'_, '_>, group: &ConsumerGroup, plan: &Plan) -> Result<Vec<MessageId>> {
    let ids: Vec<MessageId> = plan.queues.iter().flat_map(Queue::marks).collect();
    let rows = ops.rows(group, &ids).await?;
    let next = plan
        .queues
        .iter()
        .filter_map(|queue| Some((&queue.name, queue.next()?)));
    let next: HashMap<&QueueName, &RowMetadata> = next.collect();
    let follows = |row: &RowMetadata| {
        next.get(&QueueName::of(row))
            .is_some_and(|next| next.sort_key() < row.sort_key())
    };
    let marks = rows.iter().filter(|row| row.state == Stage::Waiting && follows(row));
    Ok(marks.map(RowMetadata::id).collect())
}
