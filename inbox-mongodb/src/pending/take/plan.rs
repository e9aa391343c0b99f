//! Chooses the messages that a round leases and marks.

use std::collections::{HashMap, HashSet};

use inbox_core::{ConsumerGroup, MessageId, Result};
use mongodb::bson::DateTime;

use super::Search;
use super::candidates::Candidates;
use crate::schema::row::{RowMetadata, Stage};
use crate::transaction::TxOps;

/// How many queues a round reads before it asks whether they are enough. Each further read has as many as all before it.
const INITIAL_QUEUE_BATCH: u32 = 32;

/// A message without an ordering key is a queue of its own.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum QueueName {
    Queue(String),
    Unkeyed(MessageId),
}

impl QueueName {
    pub(super) fn of(row: &RowMetadata) -> Self {
        row.queue.clone().map_or(Self::Unkeyed(row.id()), Self::Queue)
    }

    pub(super) const fn unkeyed(&self) -> Option<MessageId> {
        match self {
            Self::Unkeyed(id) => Some(*id),
            Self::Queue(_) => None,
        }
    }

    pub(super) fn queue(&self) -> Option<&str> {
        match self {
            Self::Queue(queue) => Some(queue),
            Self::Unkeyed(_) => None,
        }
    }
}

/// The front of a queue, and what a round does with it.
pub(super) struct Queue {
    pub(super) name: QueueName,
    /// All running messages and the beginning of the line, in order.
    rows: Vec<RowMetadata>,
    candidates: Vec<MessageId>,
    /// How many of the rows to lease.
    leases: usize,
}

impl Queue {
    pub(super) fn leased(&self) -> &[RowMetadata] {
        &self.rows[..self.leases]
    }

    /// Returns the messages whose expired leases become invalid. Writing them conflicts with a transaction that settles
    /// them.
    pub(super) fn revoked(&self) -> impl Iterator<Item = &RowMetadata> {
        let rest = self.rows[self.leases..].iter();
        rest.filter(|row| self.leases > 0 && row.state == Stage::Running)
    }

    /// Returns the message that is first in the line afterwards.
    pub(super) fn next(&self) -> Option<&RowMetadata> {
        self.rows[self.leases..].iter().find(|row| row.state.is_in_backlog())
    }

    /// Returns the candidates that may follow the next message.
    pub(super) fn marks(&self) -> Vec<MessageId> {
        let Some(next) = self.next() else { return Vec::new() };
        let stays = |row: &&RowMetadata| row.state == Stage::Running || row.sort_key() <= next.sort_key();
        let stay: HashSet<MessageId> = self.rows.iter().filter(stays).map(RowMetadata::id).collect();
        self.candidates
            .iter()
            .copied()
            .filter(|id| !stay.contains(id))
            .collect()
    }

    fn is_busy(&self, search: &Search, now: DateTime) -> bool {
        // A message that was parked as running has no holder, and no token.
        let is_busy = |row: &RowMetadata| {
            (row.is_held(now) && row.token != 0) || (row.state.has_lease() && !search.takes_expired())
        };
        self.rows.iter().any(is_busy)
    }

    fn can_be_taken(&self, search: &Search, now: DateTime) -> bool {
        self.rows.first().is_some_and(|first| first.is_due(now)) && !self.is_busy(search, now)
    }
}

#[derive(Default)]
pub(super) struct Plan {
    /// Only those that the round writes.
    pub(super) queues: Vec<Queue>,
    /// Whether another round can find more.
    pub(super) may_have_more: bool,
}

impl Plan {
    pub(super) async fn make(
        ops: &mut TxOps<'_, '_>,
        group: &ConsumerGroup,
        search: &Search,
        candidates: &Candidates,
    ) -> Result<Self> {
        let fronts = read_fronts(ops, group, search, candidates).await?;
        let mut queues = fronts.queues;
        let take = search.take;
        let now = candidates.now;
        let is_isolated = |row: &RowMetadata| take.isolates_interrupted && row.state == Stage::Running;
        let mut available: Vec<&mut Queue> = queues
            .iter_mut()
            .filter(|queue| queue.can_be_taken(search, now))
            .collect();
        let wanted = take.limit as usize;
        // The messages of one busy key can fill the window, and must not hold the other keys up.
        let scans_further =
            candidates.is_window_full && available.len() < wanted && !fronts.has_enough && search.wants_more_queues();

        if let Some(interrupted) = available.iter_mut().find(|queue| is_isolated(&queue.rows[0])) {
            interrupted.leases = 1;
        } else if !scans_further {
            available.truncate(wanted);
            let mut capacity = Capacity {
                messages: take.limit,
                bytes: take.bytes,
            };
            for queue in &mut available {
                queue.leases = usize::from(capacity.try_reserve(&queue.rows[0]));
            }
            for queue in &mut available {
                let followers = queue.rows.iter().take(fronts.depth as usize).skip(1);
                queue.leases += followers
                    .take_while(|row| row.is_due(now) && !is_isolated(row) && capacity.try_reserve(row))
                    .count();
            }
        }

        queues.retain(|queue| queue.leases > 0 || !queue.marks().is_empty());
        if search.is_narrow {
            queues.sort_by_key(|queue| queue.leases == 0);
            queues.truncate(1);
            if let Some(queue) = queues.first_mut().filter(|queue| queue.leases > 0) {
                queue.candidates.clear();
            }
        }
        Ok(Self {
            queues,
            may_have_more: candidates.is_window_full,
        })
    }

    pub(super) fn marked(&self) -> u32 {
        let marked: usize = self.queues.iter().map(|queue| queue.marks().len()).sum();
        u32::try_from(marked).unwrap_or(u32::MAX)
    }

    pub(super) fn into_names(self) -> Vec<QueueName> {
        self.queues.into_iter().map(|queue| queue.name).collect()
    }
}

/// What is left of the limits of a take.
struct Capacity {
    messages: u32,
    bytes: usize,
}

impl Capacity {
    fn try_reserve(&mut self, row: &RowMetadata) -> bool {
        let fits = self.messages > 0 && self.bytes > 0;
        if fits {
            self.messages -= 1;
            self.bytes = self.bytes.saturating_sub(row.bytes);
        }
        fits
    }
}

/// The queues that a round may write, the free ones first and in their order.
struct Fronts {
    queues: Vec<Queue>,
    /// How many messages of each may be leased.
    depth: u32,
    /// Whether further queues are not worth reading.
    has_enough: bool,
}

/// Reads the queues of the candidates, until they are enough.
async fn read_fronts(
    ops: &mut TxOps<'_, '_>,
    group: &ConsumerGroup,
    search: &Search,
    candidates: &Candidates,
) -> Result<Fronts> {
    let now = candidates.now;
    let queues = read_running(ops, candidates).await?.into_iter();
    let (mut busy, mut queues): (Vec<Queue>, Vec<Queue>) = queues.partition(|queue| queue.is_busy(search, now));
    let keyed = queues.iter().filter_map(|queue| queue.name.queue()).count();
    // Enough to fill the take if half of the queues are short.
    let share = (2 * search.take.limit).div_ceil(u32::try_from(keyed.max(1)).unwrap_or(u32::MAX));
    // Long queues fill it from the first read.
    let share = share.max(search.take.limit.div_ceil(INITIAL_QUEUE_BATCH));
    let depth = search.take.per_key.min(search.take.limit).min(share).max(1);
    // Messages without a key are cheap to read.
    let first = if keyed == 0 {
        queues.len()
    } else {
        INITIAL_QUEUE_BATCH as usize
    };
    let mut done = 0;
    let mut has_enough = false;
    while done < queues.len() && !has_enough {
        let end = queues.len().min(first.max(2 * done));
        read_backlogs(ops, group, &mut queues[done..end], depth + 1).await?;
        done = end;
        has_enough = has_enough_queues(&queues[..done], depth, search, now);
    }
    queues.truncate(done);
    // A busy queue is worth marking only if its followers may hide other queues.
    busy.retain(|queue| !has_enough && candidates.is_window_full && queue.candidates.len() > 1);
    read_backlogs(ops, group, &mut busy, 1).await?;
    queues.extend(busy);
    Ok(Fronts {
        queues,
        depth,
        has_enough,
    })
}

/// A queue costs the server as much as several messages. So a take is content with some that fill it, or with any if it is late.
fn has_enough_queues(queues: &[Queue], depth: u32, search: &Search, now: DateTime) -> bool {
    let available: Vec<&Queue> = queues.iter().filter(|queue| queue.can_be_taken(search, now)).collect();
    if search.is_over_budget() {
        return !available.is_empty();
    }
    let due = |queue: &&Queue| {
        let front = queue.rows.iter().take(depth as usize);
        front.take_while(|row| row.is_due(now)).count()
    };
    let messages: usize = available.iter().map(due).sum();
    available.len() >= INITIAL_QUEUE_BATCH as usize && messages >= search.take.limit as usize
}

/// Returns the queues of the candidates, in their order. Those of ordering keys have their running messages.
async fn read_running(ops: &mut TxOps<'_, '_>, candidates: &Candidates) -> Result<Vec<Queue>> {
    let mut queues: Vec<Queue> = Vec::new();
    let mut indexes = HashMap::new();
    for candidate in &candidates.all {
        let index = *indexes.entry(candidate.name()).or_insert(queues.len());
        if index == queues.len() {
            queues.push(Queue {
                name: candidate.name(),
                rows: Vec::new(),
                candidates: Vec::new(),
                leases: 0,
            });
        }
        queues[index].candidates.push(candidate.id.0);
    }
    let keyed: Vec<&str> = queues.iter().filter_map(|queue| queue.name.queue()).collect();
    for row in ops.running(&keyed).await? {
        if let Some(index) = indexes.get(&QueueName::of(&row)) {
            queues[*index].rows.push(row);
        }
    }
    Ok(queues)
}

/// Adds the first `depth` messages of each line.
async fn read_backlogs(ops: &mut TxOps<'_, '_>, group: &ConsumerGroup, queues: &mut [Queue], depth: u32) -> Result<()> {
    let keyed: Vec<&str> = queues.iter().filter_map(|queue| queue.name.queue()).collect();
    let unkeyed: Vec<MessageId> = queues.iter().filter_map(|queue| queue.name.unkeyed()).collect();
    let fronts = ops.fronts(&keyed, depth, &Stage::BACKLOG).await?;
    let fronts = fronts
        .into_iter()
        .map(|front| (QueueName::Queue(front.queue), front.rows));
    let mut unkeyed = ops.rows(group, &unkeyed).await?;
    unkeyed.retain(|row| row.queue.is_none() && Stage::QUEUED.contains(&row.state));
    let unkeyed = unkeyed.into_iter().map(|row| (QueueName::Unkeyed(row.id()), vec![row]));
    let mut rows: HashMap<QueueName, Vec<RowMetadata>> = fronts.chain(unkeyed).collect();
    for queue in queues {
        queue.rows.extend(rows.remove(&queue.name).unwrap_or_default());
        queue.rows.sort_by_key(RowMetadata::sort_key);
    }
    Ok(())
}
