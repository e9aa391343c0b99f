//! [`Caller`]: brings messages forward from the line of a route, when its cap has room for them.

use tokio::time::Instant;

use crate::engine::backlog::Line;
use crate::engine::scheduler::Room;
use crate::engine::shared::{Parts, Shard};

pub(crate) struct Caller<'p> {
    /// The position of its cap.
    pub(super) cap: usize,
    lines: Vec<(&'p Shard, Line<'p>)>,
}

impl<'p> Caller<'p> {
    /// Returns one for each cap.
    pub(super) fn all(parts: &'p Parts) -> Vec<Self> {
        let mut callers = Vec::new();
        for (position, cap) in parts.options.policies.caps.iter().enumerate() {
            let line = |shard: &'p Shard| (shard, Line::new(&shard.inbox, &cap.reason));
            callers.push(Self {
                cap: position,
                lines: parts.shards.iter().map(line).collect(),
            });
        }
        callers
    }

    /// Returns whether a call is worth it now.
    pub(super) fn is_wanted(&mut self, room: &Room, now: Instant) -> bool {
        let mut can_search = false;
        for (shard, line) in &mut self.lines {
            if room.has_line {
                line.expect_more();
            }
            can_search |= shard.health.is_available() && !line.is_resting(now);
        }
        can_search && room.messages > 0
    }

    /// Returns itself, and how many fewer messages it has found.
    pub(super) async fn call(mut self, wanted: usize) -> (Self, usize) {
        let mut left = wanted;
        for (shard, line) in &mut self.lines {
            if left > 0 && shard.health.is_available() {
                let page = u32::try_from(left).unwrap_or(u32::MAX);
                left -= line.call(page).await as usize;
            }
        }
        // No shard has to wait until another is empty.
        self.lines.rotate_left(1);
        (self, left)
    }
}
