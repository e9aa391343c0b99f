//! The default prefetch, which limits how many unacknowledged messages the server sends to one instance.

use inbox_consumer::FetchLimit;

/// The default prefetch of a consumer that uses ordering keys. **Never lower this value.**
///
/// If a consumer with a lower prefetch takes over from one with a higher prefetch, a quorum queue can redeliver
/// messages out of order. The default therefore doesn't depend on the batch size, which users may lower.
pub(crate) const ORDERED: u16 = 500;

/// How many fetches the prefetch covers. This keeps a fast worker busy while its acks travel to the server and the next
/// messages travel back.
const FETCHES: usize = 16;

/// The capacity of eight workers without batches. Up to here, we add nothing for more workers. With slow handlers, a
/// rollout would otherwise requeue a waiting message twice, and the consumer would suspect that message of a crash.
const SMALL_CAPACITY: usize = 9;

/// What each further message of capacity adds. Sixteen fast workers need about 64 to keep their throughput.
const GROWTH: usize = 6;

/// The most that we prefetch just to occupy all workers. Prefetched messages are in memory regardless of their size,
/// and the batch size times the concurrency can reach tens of thousands.
const MAX_FOR_CAPACITY: usize = 2_000;

/// Returns the default prefetch of a consumer without ordering keys.
///
/// Other instances cannot process prefetched messages, so the prefetch is small if the consumer reports its capacity.
/// Otherwise, deliveries may wait in memory, and a small prefetch would let them block all other messages.
pub(crate) fn unordered(limit: FetchLimit) -> u16 {
    let generous = limit.messages.saturating_mul(4).max(100);
    let prefetch = limit.capacity.map_or(generous, |capacity| {
        let for_fetches = limit.messages.saturating_mul(FETCHES);
        let extra = capacity.saturating_sub(SMALL_CAPACITY).saturating_mul(GROWTH);
        let for_workers = extra.saturating_add(FETCHES);
        let least = capacity.min(MAX_FOR_CAPACITY);
        for_fetches.max(for_workers).min(generous).max(least)
    });
    u16::try_from(prefetch).unwrap_or(u16::MAX)
}
