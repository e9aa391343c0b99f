//! [`Refill`]: brings messages forward from the backlog of a route, when its cap has room for them.

use tokio::time::Instant;

use crate::engine::backlog::Backlog;
use crate::engine::parts::{Parts, Shard};
use crate::engine::scheduler::Room;

/// A cap is local, so nothing tells this process that a full one has left messages in the backlog. It has to look.
const POLLS_PER_SEARCH: u32 = 2;

pub(crate) struct Refill<'p> {
    /// The position of its cap.
    pub(super) cap: usize,
    backlogs: Vec<(&'p Shard, Backlog<'p>)>,
}

impl<'p> Refill<'p> {
    /// Returns one for each cap.
    pub(super) fn all(parts: &'p Parts) -> Vec<Self> {
        let interval = parts.options.poll_interval.saturating_mul(POLLS_PER_SEARCH);
        let mut refills = Vec::new();
        for (position, cap) in parts.options.policies.caps.iter().enumerate() {
            let mut backlogs = Vec::new();
            for shard in &parts.shards {
                backlogs.push((shard, Backlog::new(shard, &cap.reason).polled(interval)));
                backlogs.extend(Backlog::marked(shard, &cap.reason).map(|backlog| (shard, backlog)));
            }
            refills.push(Self {
                cap: position,
                backlogs,
            });
        }
        refills
    }

    /// Returns whether a refill is worth it now.
    pub(super) fn is_wanted(&mut self, room: &Room, now: Instant) -> bool {
        let mut can_search = false;
        for (shard, backlog) in &mut self.backlogs {
            backlog.update_backoff(room.has_backlog);
            can_search |= shard.health.is_available() && !backlog.backs_off(now);
        }
        can_search && room.messages > 0
    }

    /// Returns itself, and how many fewer messages it has found.
    pub(super) async fn run(mut self, wanted: usize) -> (Self, usize) {
        let mut left = wanted;
        for (shard, backlog) in &mut self.backlogs {
            if left > 0 && shard.health.is_available() {
                let page = u32::try_from(left).unwrap_or(u32::MAX);
                left -= backlog.make_due(page).await as usize;
            }
        }
        // No shard has to wait until another is empty.
        self.backlogs.rotate_left(1);
        (self, left)
    }
}
