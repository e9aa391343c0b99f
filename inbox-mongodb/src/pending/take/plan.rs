//! Chooses which messages a dequeue leases. Also chooses which ones it marks as `behind` (waiting for an earlier
//! message with the same ordering key), so that later searches for due messages skip them.

use std::collections::{HashMap, HashSet};

use inbox_core::{ConsumerGroup, MessageId, Result};
use mongodb::bson::DateTime;

use super::Search;
use super::candidates::Candidates;
use crate::schema::row::{RowMetadata, Stage};
use crate::transaction::TxOps;

/// How many ordering keys' queues we read before we first check whether we have enough messages. Each further read
/// doubles the number of queues read so far.
const INITIAL_QUEUE_BATCH: u32 = 32;

/// Identifies a queue. A message without an ordering key is treated as a single-message queue.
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

/// The first messages of a queue, and how many of them this round leases.
pub(super) struct Queue {
    pub(super) name: QueueName,
    /// The queue's running messages and its first unleased messages, in queue order.
    rows: Vec<RowMetadata>,
    candidates: Vec<MessageId>,
    /// The rank of the first source that had a candidate of this queue.
    found_in: usize,
    /// How many of `rows` to lease, counted from the front.
    leases: usize,
}

impl Queue {
    pub(super) fn leased(&self) -> &[RowMetadata] {
        &self.rows[..self.leases]
    }

    /// Returns the messages whose expired leases we must revoke.
    ///
    /// When we lease from a queue, its previous holder must not go on processing other messages of that queue. We
    /// therefore revoke the lease of each running message that we do not lease ourselves. If the previous holder still
    /// has a transaction open on such a message, our write conflicts with that transaction.
    pub(super) fn revoked(&self) -> impl Iterator<Item = &RowMetadata> {
        let rest = self.rows[self.leases..].iter();
        rest.filter(|row| self.leases > 0 && row.state == Stage::Running)
    }

    /// Returns the queue's first unleased message after this round.
    pub(super) fn next(&self) -> Option<&RowMetadata> {
        self.rows[self.leases..].iter().find(|row| row.state.is_in_backlog())
    }

    /// Returns the due messages that seem to be queued after [`next`](Self::next), the first message left unleased.
    /// They cannot run yet, so we may mark them as `behind` to hide them from later searches.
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

    fn is_busy(&self, search: &Search<'_>, now: DateTime) -> bool {
        // Schema 3 stored a message that may crash its process as `Running` with the fencing token 0. Nobody is
        // processing such a message, so it does not count as an active lease.
        let is_busy = |row: &RowMetadata| {
            (row.is_held(now) && row.token != 0) || (row.state.has_lease() && !search.takes_expired())
        };
        self.rows.iter().any(is_busy)
    }

    /// Returns the rank of the source that may lease the queue's first message, if there is one.
    fn rank(&self, search: &Search<'_>, now: DateTime) -> Option<usize> {
        let first = self
            .rows
            .first()
            .filter(|first| first.is_due(now) && !self.is_busy(search, now))?;
        let lane = (first.state != Stage::Running).then_some(first.lane.as_str());
        search.sources.iter().position(|source| source.lane == lane)
    }

    /// Returns the first message and those that may be leased together with it, up to `depth` in all.
    fn leasable(&self, depth: u32, now: DateTime) -> &[RowMetadata] {
        let follows = |row: &&RowMetadata| {
            let first = &self.rows[0];
            row.is_due(now) && row.lane == first.lane && row.state.state() == first.state.state()
        };
        &self.rows[..self.rows.iter().take(depth as usize).take_while(follows).count()]
    }
}

#[derive(Default)]
pub(super) struct Plan {
    /// The queues that this round changes.
    pub(super) queues: Vec<Queue>,
    /// The rank of the source at which this round stopped, because it may have more messages than the round has read.
    pub(super) unfinished: Option<usize>,
}

impl Plan {
    pub(super) async fn make(
        ops: &mut TxOps<'_, '_>,
        group: &ConsumerGroup,
        search: &Search<'_>,
        candidates: &Candidates,
    ) -> Result<Self> {
        let mut fronts = read_fronts(ops, group, search, candidates).await?;
        let unfinished = fronts.choose(search, candidates);
        let mut queues = fronts.queues;
        queues.retain(|queue| queue.leases > 0 || !queue.marks().is_empty());
        if search.is_narrow {
            queues.sort_by_key(|queue| queue.leases == 0);
            queues.truncate(1);
            if let Some(queue) = queues.first_mut().filter(|queue| queue.leases > 0) {
                queue.candidates.clear();
            }
        }
        Ok(Self { queues, unfinished })
    }

    pub(super) fn marked(&self) -> u32 {
        let marked: usize = self.queues.iter().map(|queue| queue.marks().len()).sum();
        u32::try_from(marked).unwrap_or(u32::MAX)
    }

    pub(super) fn into_names(self) -> Vec<QueueName> {
        self.queues.into_iter().map(|queue| queue.name).collect()
    }
}

/// How many more messages and payload bytes this dequeue may lease.
struct Capacity {
    messages: u32,
    /// How many more messages the current source may yield.
    quota: u32,
    bytes: usize,
}

impl Capacity {
    fn try_reserve(&mut self, row: &RowMetadata) -> bool {
        let fits = self.messages > 0 && self.quota > 0 && self.bytes > 0;
        if fits {
            self.messages -= 1;
            self.quota -= 1;
            self.bytes = self.bytes.saturating_sub(row.bytes);
        }
        fits
    }
}

/// The ordering keys' queues that a dequeue has read and may change. Queues without an active lease come first, in the
/// order in which the search found them. Queues that another consumer is working on come last.
struct Fronts {
    queues: Vec<Queue>,
    /// The maximum number of messages to lease per queue.
    depth: u32,
    /// Whether these queues have enough due messages that we can stop reading more.
    has_enough: bool,
    /// The rank of the first source with a queue that we have not read.
    unread_from: Option<usize>,
}

impl Fronts {
    /// Sets how many messages to lease from each queue. Returns the rank of the source that kept us from going on to
    /// the next, because it has not reached its quota and may have more messages.
    fn choose(&mut self, search: &Search<'_>, candidates: &Candidates) -> Option<usize> {
        let (now, depth) = (candidates.now, self.depth);
        let mut by_rank: Vec<Vec<&mut Queue>> = search.sources.iter().map(|_| Vec::new()).collect();
        for queue in &mut self.queues {
            if let Some(rank) = queue.rank(search, now) {
                by_rank[rank].push(queue);
            }
        }
        let mut capacity = Capacity {
            messages: search.limit,
            quota: 0,
            bytes: search.take.bytes,
        };
        for (rank, (source, mut available)) in search.sources.iter().zip(by_rank).enumerate() {
            capacity.quota = source.quota.min(capacity.messages);
            let is_window_full = candidates.full_windows.contains(&rank);
            // The search for due messages returns a limited number of rows, and one hot ordering key can fill them all.
            // To avoid starving the other keys, we then lease nothing yet and repeat the search with a higher limit.
            let is_short = is_window_full && available.len() < capacity.quota as usize;
            if is_short && !self.has_enough && search.wants_more_queues() {
                for queue in &mut self.queues {
                    queue.leases = 0;
                }
                return Some(rank);
            }
            available.sort_by_key(|queue| (queue.rows[0].available_at, queue.rows[0].position));
            available.truncate(capacity.quota as usize);
            for queue in &mut available {
                queue.leases = usize::from(capacity.try_reserve(&queue.rows[0]));
            }
            for queue in &mut available {
                let followers = queue.leasable(depth, now).iter().skip(1);
                queue.leases += followers.take_while(|row| capacity.try_reserve(row)).count();
            }
            if capacity.quota > 0 && (is_window_full || self.unread_from.is_some_and(|unread| unread <= rank)) {
                return Some(rank);
            }
        }
        None
    }
}

/// Reads the first few messages of each queue in which the search found a due message. Reads the queues in growing
/// batches, and stops once there are enough messages to lease.
async fn read_fronts(
    ops: &mut TxOps<'_, '_>,
    group: &ConsumerGroup,
    search: &Search<'_>,
    candidates: &Candidates,
) -> Result<Fronts> {
    let now = candidates.now;
    let queues = read_running(ops, candidates).await?.into_iter();
    let (mut busy, mut queues): (Vec<Queue>, Vec<Queue>) = queues.partition(|queue| queue.is_busy(search, now));
    let keyed = queues.iter().filter_map(|queue| queue.name.queue()).count();
    // Decide how many messages to read per queue. With a limit of 100 messages and 10 queues, an even share is 10. We
    // read twice that, so that we reach the limit even if half the queues are nearly empty.
    let share = (2 * search.limit).div_ceil(u32::try_from(keyed.max(1)).unwrap_or(u32::MAX));
    // With many queues, that share is tiny and we would have to read most of them. Raise it, so that the first
    // `INITIAL_QUEUE_BATCH` queues can supply all `limit` messages if they are long enough.
    let share = share.max(search.limit.div_ceil(INITIAL_QUEUE_BATCH));
    let depth = search.take.per_key.min(search.limit).min(share).max(1);
    // Messages without an ordering key are cheap to read, so read them in one batch if there are no others.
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
    let unread_from = queues.get(done).map(|queue| queue.found_in);
    queues.truncate(done);
    // A busy queue is one that another consumer is working on, so we cannot lease from it. But its waiting messages may
    // fill the limited results of the search for due messages, and hide other queues. Only in that case do we keep the
    // queue, to mark those messages as `behind`, which later searches skip.
    busy.retain(|queue| !has_enough && !candidates.full_windows.is_empty() && queue.candidates.len() > 1);
    read_backlogs(ops, group, &mut busy, 1).await?;
    queues.extend(busy);
    Ok(Fronts {
        queues,
        depth,
        has_enough,
        unread_from,
    })
}

/// Returns whether we can stop reading more queues. Reading a queue costs the server as much as several messages.
///
/// We stop once we can lease from at least `INITIAL_QUEUE_BATCH` queues, and their due messages fill the dequeue's
/// limit. If the dequeue has used up its time budget, a single queue that we can lease from is enough.
fn has_enough_queues(queues: &[Queue], depth: u32, search: &Search<'_>, now: DateTime) -> bool {
    // A queue that we found through a later message may have to wait for a source that we have not read yet.
    let is_available = |queue: &&Queue| queue.rank(search, now).is_some_and(|rank| rank <= queue.found_in);
    let available: Vec<&Queue> = queues.iter().filter(is_available).collect();
    if search.is_over_budget() {
        return !available.is_empty();
    }
    let of_source = |queues: &[&Queue]| {
        let due: usize = queues.iter().map(|queue| queue.leasable(depth, now).len()).sum();
        due.min(search.sources[queues[0].found_in].quota as usize)
    };
    let messages: usize = available.chunk_by(|a, b| a.found_in == b.found_in).map(of_source).sum();
    available.len() >= INITIAL_QUEUE_BATCH as usize && messages >= search.limit as usize
}

/// Groups the candidates by queue, preserving their order, and loads the running messages of each ordering key.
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
                found_in: candidate.rank,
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

/// Loads the first `depth` unleased messages of each queue into its `rows`.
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
