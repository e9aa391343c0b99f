//! [`drained`]: waits until a relay has published all that it can.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, SystemTime};

use inbox_core::{Error, ErrorKind, Pending, PendingCounts, PendingState, Result, ScanPage, Scanned, Transactions};
use tokio::time::{Instant, sleep};

use crate::engine::planner::missing_destinations::{MAX_BACKOFF, is_in_lane};
use crate::engine::store::{AnyInbox, AnyTx, with_store_timeout};

const PAGE_SIZE: u32 = 500;

/// How long we wait for a relay to try every missing destination again. With thousands of them, that takes longer.
const PROBE_TIMEOUT: Duration = MAX_BACKOFF.saturating_mul(2);

/// The state of an outbox in which no relay can publish a message right now.
enum Remainder {
    /// Only dead letters, and messages behind them.
    Final(PendingCounts),
    Missing(Missing),
}

/// The destinations that messages wait for.
struct Missing {
    /// When each destination's lane was last written, by the store's clock. Every failed probe advances that time.
    /// `None` while the lane's only message is being probed.
    tried_at: HashMap<String, Option<SystemTime>>,
    /// The error of the oldest message.
    reason: String,
}

impl Missing {
    fn were_all_tried_since(&self, earlier: &Self) -> bool {
        (self.tried_at.iter()).all(|(lane, time)| time.is_some() && earlier.tried_at.get(lane) < Some(time))
    }
}

/// See [`Outbox::drained`](super::Outbox::drained).
pub(crate) async fn drained(inbox: &AnyInbox) -> Result<PendingCounts> {
    // Nothing can be sent through a store without pending messages.
    let Some(store) = inbox.store().pending() else {
        return Ok(PendingCounts::default());
    };
    let mut first_seen: Option<(Missing, Instant)> = None;
    loop {
        let started = Instant::now();
        match (remainder(inbox, store).await, &first_seen) {
            (Ok(Some(Remainder::Final(counts))), _) => return Ok(counts),
            // The stored errors may be older than their destinations, so only a later try counts.
            (Ok(Some(Remainder::Missing(missing))), None) => first_seen = Some((missing, started)),
            (Ok(Some(Remainder::Missing(missing))), Some((first, since)))
                if missing.were_all_tried_since(first) || since.elapsed() >= PROBE_TIMEOUT =>
            {
                let text = format!(
                    "the outbox cannot be drained, because its messages wait for a missing destination: {}",
                    missing.reason
                );
                return Err(Error::new(ErrorKind::NoDestination, text));
            }
            (Err(error), _) if !error.is_retryable() => return Err(error),
            _ => {}
        }
        // Counting a large backlog is slow, so scale the poll interval with the query's duration to avoid slowing down
        // the relay.
        sleep((10 * started.elapsed()).clamp(Duration::from_millis(20), Duration::from_secs(5))).await;
    }
}

/// Returns `None` while a relay can still publish a message.
async fn remainder(inbox: &AnyInbox, store: &dyn Pending<Tx = AnyTx>) -> Result<Option<Remainder>> {
    let count = || with_store_timeout(inbox, store.count_pending(inbox.group()));
    let lanes = || with_store_timeout(inbox, store.lanes(inbox.group(), None, 1));
    let counts = count().await?;
    if unfinished(counts) == 0 {
        return Ok(Some(Remainder::Final(counts)));
    }
    let has_lanes = !lanes().await?.is_empty();
    if !has_lanes && (counts.running > 0 || counts.dead == 0) {
        return Ok(None);
    }
    let remainder = scan(inbox, store, counts).await?;
    // A relay may have published a message in the meantime.
    let again = count().await?;
    Ok(remainder.filter(|_| again.dead == counts.dead && unfinished(again) == unfinished(counts)))
}

const fn unfinished(counts: PendingCounts) -> u64 {
    counts.waiting + counts.running
}

/// Returns `None` unless every unfinished message waits for its destination, or behind such a message or a dead letter.
///
/// With many missing destinations, some probe is always in flight, so running messages count like waiting ones.
async fn scan(inbox: &AnyInbox, store: &dyn Pending<Tx = AnyTx>, counts: PendingCounts) -> Result<Option<Remainder>> {
    let (mut first_dead_letters, mut waiting_keys) = (HashMap::new(), HashSet::new());
    let (mut tried_at, mut reason, mut seen) = (HashMap::new(), None, 0);
    // A store may list the messages of one transaction in any order, so a message can come before the one that it waits
    // for. These are the keys for which that may be the case, and the position that their messages share.
    let (mut open_keys, mut open_position) = (HashSet::new(), None);
    for state in [Some(PendingState::Dead), None] {
        let mut last = None;
        loop {
            let page = ScanPage::new(state, last.as_ref(), PAGE_SIZE);
            let page = with_store_timeout(inbox, store.scan_pending(inbox.group(), page)).await?;
            last = page.get(PAGE_SIZE as usize - 1).cloned();
            for Scanned { pending, position, .. } in page {
                let is_unfinished = matches!(pending.state, PendingState::Waiting | PendingState::Running);
                if state.is_none() && !is_unfinished {
                    continue;
                }
                let (position, lacks_destination) = ((position, pending.created_at), is_in_lane(&pending));
                if !open_keys.is_empty() && open_position != Some(position) {
                    return Ok(None);
                }
                seen += u64::from(is_unfinished);
                match (pending.state, pending.ordering_key) {
                    (PendingState::Dead, Some(key)) if pending.blocks_key => {
                        first_dead_letters.entry(key).or_insert(position);
                    }
                    (PendingState::Dead, _) => {}
                    (PendingState::Running, _) if !lacks_destination => return Ok(None),
                    (_, Some(key)) if first_dead_letters.get(&key).is_some_and(|dead| *dead <= position) => {}
                    (_, Some(key)) if waiting_keys.contains(&key) => {}
                    (_, key) if lacks_destination => {
                        if let Some(key) = key {
                            open_keys.remove(&key);
                            waiting_keys.insert(key);
                        }
                        let latest: &mut Option<SystemTime> = tried_at.entry(pending.lane).or_default();
                        // A probe's lease says nothing about its result.
                        let due = pending.available_at.filter(|_| pending.state == PendingState::Waiting);
                        *latest = due.max(*latest);
                        reason.get_or_insert(pending.error);
                    }
                    (_, Some(key)) => {
                        open_keys.insert(key);
                        open_position = Some(position);
                    }
                    (_, None) => return Ok(None),
                }
            }
            if last.is_none() {
                break;
            }
        }
    }
    if seen < unfinished(counts) || !open_keys.is_empty() {
        return Ok(None);
    }
    let missing = reason.map(|reason| Missing { tried_at, reason });
    Ok(Some(missing.map_or(Remainder::Final(counts), Remainder::Missing)))
}
