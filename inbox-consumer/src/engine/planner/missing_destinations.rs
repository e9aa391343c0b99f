//! [`MissingDestinations`]: decides when a relay dequeues the messages whose topic, stream or binding was missing. It
//! does no I/O and reads no clock.
//!
//! Such a message moves once, to its destination's [lane](lane_of). From there, the relay dequeues a single message at
//! a time, as a *probe*, and backs off between probes. The rest of the lane is neither read nor written until a probe
//! gets through. The lanes are in the store, so a relay that has just started finds them and probes each.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::queue::{Lane, Owner};
use inbox_core::{PendingMessage, Priority, Take};
use tokio::time::Instant;

const MIN_BACKOFF: Duration = Duration::from_secs(1);
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Every message can have its own destination, so we consider one page of lanes at a time, for this long. That limits
/// the rate of failing probes.
const PAGE_INTERVAL: Duration = Duration::from_secs(1);

/// The most open lanes that one dequeue asks for.
const MAX_OPEN_LANES: usize = 64;

/// Returns the lane in which messages wait for `destination`. The destination is the tenant part, because the engine
/// lists tenants page by page.
pub(crate) fn lane_of(destination: &str, priority: Priority) -> Lane {
    lane_of_hash(Lane::tenant_of(destination), priority)
}

fn lane_of_hash(tenant: String, priority: Priority) -> Lane {
    Lane {
        owner: Owner::Destination,
        tenant,
        ..Lane::of(priority)
    }
}

/// Returns whether a message is in the [lane](lane_of) of a destination.
pub(crate) fn is_in_lane(pending: &PendingMessage) -> bool {
    let lane = pending.read_lane();
    lane.owner == Owner::Destination && !lane.tenant.is_empty()
}

#[derive(Default)]
pub(crate) struct MissingDestinations {
    /// By the destination's hash.
    missing: HashMap<String, Missing>,
    /// The lanes whose probe got through. We dequeue from them freely until they are empty.
    open: BTreeSet<Lane>,
    /// When to list the next page of each priority. `None` means now.
    next_page: [Option<Instant>; Priority::ALL.len()],
}

struct Missing {
    since: Instant,
    next_probe: Instant,
    /// The error text to store on the destination's messages.
    reason: Arc<str>,
}

impl MissingDestinations {
    pub(crate) fn any(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Returns the error text of a destination that was missing at the last try.
    pub(crate) fn reason(&self, destination: &str) -> Option<Arc<str>> {
        let missing = self.any().then(|| self.missing.get(&Lane::tenant_of(destination)))?;
        missing.map(|missing| Arc::clone(&missing.reason))
    }

    pub(crate) fn record_missing(&mut self, destination: &str, reason: &str, now: Instant) {
        let hash = Lane::tenant_of(destination);
        for priority in Priority::ALL {
            self.open.remove(&lane_of_hash(hash.clone(), priority));
        }
        self.entry(hash, reason, now).reason = reason.into();
    }

    /// Records that a message from `lane` was published, or failed for another reason than a missing destination.
    pub(crate) fn record_passed(&mut self, lane: Lane) {
        self.missing.remove(&lane.tenant);
        // One new stream can cover the subjects of many pages.
        self.next_page[lane.priority as usize] = None;
        self.open.insert(lane);
    }

    /// Forgets the destinations whose probe is overdue. Another relay has emptied their lanes, or an operator has.
    pub(crate) fn evict_expired(&mut self, now: Instant) {
        self.missing.retain(|_, missing| now < missing.next_probe + MAX_BACKOFF);
        self.missing.shrink_to_fit();
    }

    /// Returns whether to list the next page of lanes now, and assumes that the caller does.
    pub(super) fn start_page(&mut self, priority: Priority, now: Instant) -> bool {
        let next_page = &mut self.next_page[priority as usize];
        let is_due = next_page.is_none_or(|time| time <= now);
        if is_due {
            *next_page = Some(now + PAGE_INTERVAL);
        }
        is_due
    }

    /// Returns the names of the lanes to dequeue from now, each with its quota. Only the lanes of `page` get a probe.
    pub(super) fn quotas<'n>(
        &self,
        priority: Priority,
        page: impl Iterator<Item = &'n str>,
        now: Instant,
    ) -> Vec<(String, usize)> {
        let is_due = |lane: &Lane| {
            let missing = self.missing.get(&lane.tenant);
            !self.open.contains(lane) && missing.is_none_or(|missing| missing.next_probe <= now)
        };
        let probed = page.filter_map(Lane::parse).filter(is_due);
        let open = self.open.iter().filter(|lane| lane.priority == priority);
        let open = open.take(MAX_OPEN_LANES).map(|lane| (lane.to_string(), usize::MAX));
        probed.map(|lane| (lane.to_string(), 1)).chain(open).collect()
    }

    /// Starts the backoff of each destination whose probe was dequeued, and closes the open lanes that were empty.
    pub(crate) fn record_take(&mut self, take: &Take, messages: &[PendingMessage], now: Instant) {
        for pending in messages
            .iter()
            .filter(|pending| !pending.lane.is_empty() && is_in_lane(pending))
        {
            let lane = pending.read_lane();
            if !self.open.contains(&lane) {
                let missing = self.entry(lane.tenant, &pending.error, now);
                missing.next_probe = now + ((now - missing.since) / 2).clamp(MIN_BACKOFF, MAX_BACKOFF);
            }
        }
        if self.open.is_empty() {
            return;
        }
        // A full dequeue says nothing about the lanes after the last one that it got messages from.
        let served: HashSet<&str> = messages.iter().map(|pending| &*pending.lane).collect();
        let is_full = messages.len() >= take.limit as usize;
        let names = take.lanes.iter().rev().map(|quota| &*quota.lane);
        let reached = names.skip_while(|name| is_full && !served.contains(name));
        for lane in reached.filter(|name| !served.contains(name)).filter_map(Lane::parse) {
            self.open.remove(&lane);
        }
    }

    fn entry(&mut self, hash: String, reason: &str, now: Instant) -> &mut Missing {
        self.missing.entry(hash).or_insert_with(|| Missing {
            since: now,
            next_probe: now + MIN_BACKOFF,
            reason: reason.into(),
        })
    }
}
