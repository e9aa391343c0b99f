//! Chooses the messages that a round leases and marks.

use std::collections::{HashMap, HashSet};

use inbox_core::{ConsumerGroup, MessageId, Result};
use mongodb::bson::DateTime;

use super::Search;
use super::candidates::Candidates;
use crate::schema::row::{Brief, Stage};
use crate::transaction::Work;

/// How many queues a round reads before it asks whether they are enough. Each further read has as many as all before it.
const FIRST_QUEUES: u32 = 32;

/// A message without an ordering key is a queue of its own.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Name {
    Queue(String),
    Alone(MessageId),
}

impl Name {
    pub(super) fn of(row: &Brief) -> Self {
        row.queue.clone().map_or(Self::Alone(row.id()), Self::Queue)
    }

    pub(super) const fn alone(&self) -> Option<MessageId> {
        match self {
            Self::Alone(id) => Some(*id),
            Self::Queue(_) => None,
        }
    }

    pub(super) fn queue(&self) -> Option<&str> {
        match self {
            Self::Queue(queue) => Some(queue),
            Self::Alone(_) => None,
        }
    }
}

/// The front of a queue, and what a round does with it.
pub(super) struct Queue {
    pub(super) name: Name,
    /// All running messages and the beginning of the line, in order.
    rows: Vec<Brief>,
    candidates: Vec<MessageId>,
    /// How many of the rows to lease.
    leases: usize,
}

impl Queue {
    pub(super) fn leased(&self) -> &[Brief] {
        &self.rows[..self.leases]
    }

    /// Returns the messages whose expired leases become invalid. Writing them conflicts with a transaction that settles
    /// them.
    pub(super) fn revoked(&self) -> impl Iterator<Item = &Brief> {
        let rest = self.rows[self.leases..].iter();
        rest.filter(|row| self.leases > 0 && row.state == Stage::Running)
    }

    /// Returns the message that is first in the line afterwards.
    pub(super) fn next(&self) -> Option<&Brief> {
        self.rows[self.leases..].iter().find(|row| row.state.is_in_line())
    }

    /// Returns the candidates that may follow the next message.
    pub(super) fn marks(&self) -> Vec<MessageId> {
        let Some(next) = self.next() else { return Vec::new() };
        let stays = |row: &&Brief| row.state == Stage::Running || row.place() <= next.place();
        let stay: HashSet<MessageId> = self.rows.iter().filter(stays).map(Brief::id).collect();
        self.candidates
            .iter()
            .copied()
            .filter(|id| !stay.contains(id))
            .collect()
    }

    fn is_busy(&self, search: &Search, now: DateTime) -> bool {
        // A message that was parked as running has no holder, and no token.
        let is_busy =
            |row: &Brief| (row.is_held(now) && row.token != 0) || (row.state.has_lease() && !search.takes_expired());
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
    pub(super) leaves_more: bool,
}

impl Plan {
    pub(super) async fn make(
        work: &mut Work<'_, '_>,
        group: &ConsumerGroup,
        search: &Search,
        candidates: &Candidates,
    ) -> Result<Self> {
        let fronts = read_fronts(work, group, search, candidates).await?;
        let mut queues = fronts.queues;
        let take = search.take;
        let now = candidates.now;
        let is_isolated = |row: &Brief| take.isolates_interrupted && row.state == Stage::Running;
        let mut free: Vec<&mut Queue> = queues
            .iter_mut()
            .filter(|queue| queue.can_be_taken(search, now))
            .collect();
        let wanted = take.limit as usize;
        // The messages of one busy key can fill the window, and must not hold the other keys up.
        let looks_further =
            candidates.fill_the_window && free.len() < wanted && !fronts.are_enough && search.wants_more_queues();

        if let Some(interrupted) = free.iter_mut().find(|queue| is_isolated(&queue.rows[0])) {
            interrupted.leases = 1;
        } else if !looks_further {
            free.truncate(wanted);
            let mut room = Room {
                messages: take.limit,
                bytes: take.bytes,
            };
            for queue in &mut free {
                queue.leases = usize::from(room.admits(&queue.rows[0]));
            }
            for queue in &mut free {
                let followers = queue.rows.iter().take(fronts.depth as usize).skip(1);
                queue.leases += followers
                    .take_while(|row| row.is_due(now) && !is_isolated(row) && room.admits(row))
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
            leaves_more: candidates.fill_the_window,
        })
    }

    pub(super) fn marked(&self) -> u32 {
        let marked: usize = self.queues.iter().map(|queue| queue.marks().len()).sum();
        u32::try_from(marked).unwrap_or(u32::MAX)
    }

    pub(super) fn into_names(self) -> Vec<Name> {
        self.queues.into_iter().map(|queue| queue.name).collect()
    }
}

/// What is left of the limits of a take.
struct Room {
    messages: u32,
    bytes: usize,
}

impl Room {
    fn admits(&mut self, row: &Brief) -> bool {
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
    are_enough: bool,
}

/// Reads the queues of the candidates, until they are enough.
async fn read_fronts(
    work: &mut Work<'_, '_>,
    group: &ConsumerGroup,
    search: &Search,
    candidates: &Candidates,
) -> Result<Fronts> {
    let now = candidates.now;
    let queues = read_running(work, candidates).await?.into_iter();
    let (mut busy, mut queues): (Vec<Queue>, Vec<Queue>) = queues.partition(|queue| queue.is_busy(search, now));
    let keyed = queues.iter().filter_map(|queue| queue.name.queue()).count();
    // Enough to fill the take if half of the queues are short.
    let share = (2 * search.take.limit).div_ceil(u32::try_from(keyed.max(1)).unwrap_or(u32::MAX));
    // Long queues fill it from the first read.
    let share = share.max(search.take.limit.div_ceil(FIRST_QUEUES));
    let depth = search.take.per_key.min(search.take.limit).min(share).max(1);
    // Messages without a key are cheap to read.
    let first = if keyed == 0 {
        queues.len()
    } else {
        FIRST_QUEUES as usize
    };
    let mut done = 0;
    let mut are_enough = false;
    while done < queues.len() && !are_enough {
        let end = queues.len().min(first.max(2 * done));
        read_lines(work, group, &mut queues[done..end], depth + 1).await?;
        done = end;
        are_enough = suffice(&queues[..done], depth, search, now);
    }
    queues.truncate(done);
    // A busy queue is worth marking only if its followers may hide other queues.
    busy.retain(|queue| !are_enough && candidates.fill_the_window && queue.candidates.len() > 1);
    read_lines(work, group, &mut busy, 1).await?;
    queues.extend(busy);
    Ok(Fronts {
        queues,
        depth,
        are_enough,
    })
}

/// A queue costs the server as much as several messages. So a take is content with some that fill it, or with any if it is late.
fn suffice(queues: &[Queue], depth: u32, search: &Search, now: DateTime) -> bool {
    let free: Vec<&Queue> = queues.iter().filter(|queue| queue.can_be_taken(search, now)).collect();
    if search.is_late() {
        return !free.is_empty();
    }
    let due = |queue: &&Queue| {
        let front = queue.rows.iter().take(depth as usize);
        front.take_while(|row| row.is_due(now)).count()
    };
    let messages: usize = free.iter().map(due).sum();
    free.len() >= FIRST_QUEUES as usize && messages >= search.take.limit as usize
}

/// Returns the queues of the candidates, in their order. Those of ordering keys have their running messages.
async fn read_running(work: &mut Work<'_, '_>, candidates: &Candidates) -> Result<Vec<Queue>> {
    let mut queues: Vec<Queue> = Vec::new();
    let mut places = HashMap::new();
    for candidate in &candidates.all {
        let place = *places.entry(candidate.name()).or_insert(queues.len());
        if place == queues.len() {
            queues.push(Queue {
                name: candidate.name(),
                rows: Vec::new(),
                candidates: Vec::new(),
                leases: 0,
            });
        }
        queues[place].candidates.push(candidate.id.0);
    }
    let keyed: Vec<&str> = queues.iter().filter_map(|queue| queue.name.queue()).collect();
    for row in work.running(&keyed).await? {
        if let Some(place) = places.get(&Name::of(&row)) {
            queues[*place].rows.push(row);
        }
    }
    Ok(queues)
}

/// Adds the first `depth` messages of each line.
async fn read_lines(work: &mut Work<'_, '_>, group: &ConsumerGroup, queues: &mut [Queue], depth: u32) -> Result<()> {
    let keyed: Vec<&str> = queues.iter().filter_map(|queue| queue.name.queue()).collect();
    let alone: Vec<MessageId> = queues.iter().filter_map(|queue| queue.name.alone()).collect();
    let fronts = work.fronts(&keyed, depth, &Stage::IN_LINE).await?;
    let fronts = fronts.into_iter().map(|front| (Name::Queue(front.queue), front.rows));
    let mut alone = work.rows(group, &alone).await?;
    alone.retain(|row| row.queue.is_none() && Stage::QUEUED.contains(&row.state));
    let alone = alone.into_iter().map(|row| (Name::Alone(row.id()), vec![row]));
    let mut rows: HashMap<Name, Vec<Brief>> = fronts.chain(alone).collect();
    for queue in queues {
        queue.rows.extend(rows.remove(&queue.name).unwrap_or_default());
        queue.rows.sort_by_key(Brief::place);
    }
    Ok(())
}
