//! [`EvictionMonitor`], which logs when the server's `maxmemory-policy` allows evictions, and when keys were evicted.
//!
//! If Redis evicts the record of a processed message, a redelivery looks new and is processed again. No error occurs,
//! so this would go unnoticed without these logs.

use std::time::{Duration, Instant};

use redis::InfoDict;

/// How often to poll `INFO` while the server's memory policy allows evictions.
const POLL_INTERVAL_AT_RISK: Duration = Duration::from_secs(1);

/// How often to poll `INFO` for evicted keys by default. We also wait this long after logging evictions, so that
/// ongoing evictions do not flood the log.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the server's `maxmemory-policy`, or `None` if the server never evicts keys or hides its policy.
pub(crate) fn unsafe_policy(info: &InfoDict) -> Option<String> {
    let policy: String = info.get("maxmemory_policy")?;
    (policy != "noeviction" && info.get("maxmemory") != Some(0_u64)).then_some(policy)
}

#[derive(Default)]
pub(super) struct EvictionMonitor {
    next_poll: Option<Instant>,
    last: Option<MemoryInfo>,
}

struct MemoryInfo {
    /// Identifies the server process. `evicted_keys` counts from process start, so two readings are comparable only if
    /// they have the same run id.
    run_id: Option<String>,
    evicted_keys: u64,
    unsafe_policy: Option<String>,
}

impl EvictionMonitor {
    /// Returns whether a poll is due. If so, also schedules the next poll, so that only one caller gets `true`. That
    /// caller must run `INFO` and pass the reply to [`observe`](Self::observe).
    pub(crate) fn try_start_poll(&mut self) -> bool {
        let now = Instant::now();
        let is_due = self.next_poll.is_none_or(|next| next <= now);
        if is_due {
            self.next_poll = Some(now + POLL_INTERVAL);
        }
        is_due
    }

    /// Logs a warning when we first see a `maxmemory-policy` that allows evictions. Logs an error if keys were evicted
    /// since the last poll.
    pub(crate) fn observe(&mut self, info: &InfoDict, prefix: &str) {
        let memory = MemoryInfo {
            run_id: info.get("run_id"),
            evicted_keys: info.get("evicted_keys").unwrap_or(0),
            unsafe_policy: unsafe_policy(info),
        };
        let last = self.last.take().filter(|last| last.run_id == memory.run_id);
        let has_warned = last.as_ref().is_some_and(|last| last.unsafe_policy.is_some());
        if memory.unsafe_policy.is_some() && !has_warned {
            tracing::warn!(
                code = "redis_eviction_enabled",
                prefix,
                policy = memory.unsafe_policy,
                evicted_keys = memory.evicted_keys,
                help = "Set `maxmemory-policy` to `noeviction`.",
                "Redis is configured to evict keys when its memory is full; losing deduplication records would let \
                 effects repeat"
            );
        }
        let keys = last.map_or(0, |last| memory.evicted_keys.saturating_sub(last.evicted_keys));
        if keys > 0 {
            tracing::error!(
                code = "redis_keys_evicted",
                prefix,
                keys,
                help = "Set `maxmemory-policy` to `noeviction`, and raise `maxmemory`. `keys` is the number evicted. \
                        Check your data for effects that were applied twice.",
                "Redis evicted keys; deduplication records may be gone, so duplicate messages can repeat their effects"
            );
        } else if memory.unsafe_policy.is_some() {
            self.next_poll = Some(Instant::now() + POLL_INTERVAL_AT_RISK);
        }
        self.last = Some(memory);
    }
}
