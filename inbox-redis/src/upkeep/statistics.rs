//! Counts records.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, RecordCounts, Result};
use parking_lot::Mutex;
use redis::cmd;

use crate::connection::{Database, Scan};
use crate::schema::record::time;

/// The maximum number of keys to read when counting. Reading this many takes about 250 ms of server time.
const MAX_KEYS: u64 = 50_000;

/// How long to cache estimated record counts. Operator tools repeatedly ask for each group's count in turn, and the
/// cache lets a single scan answer all of those calls.
const ESTIMATE_LIFETIME: Duration = Duration::from_secs(10);

/// Record counts for all groups.
#[derive(Clone, Default)]
pub(crate) struct Statistics {
    pub(crate) groups: BTreeMap<ConsumerGroup, RecordCounts>,
    /// When the counts were estimated, or `None` if they are exact.
    pub(crate) estimated_at: Option<Instant>,
}

impl Statistics {
    /// Counts the records of all groups, or estimates their numbers if there are more than [`MAX_KEYS`] keys.
    pub(crate) async fn read(db: &Database, last_estimates: &Mutex<Self>) -> Result<Self> {
        const COUNT: &str = "count the records";
        let last = last_estimates.lock().clone();
        if last.estimated_at.is_some_and(|at| at.elapsed() < ESTIMATE_LIFETIME) {
            return Ok(last);
        }
        let now = time(db.run(&cmd("TIME"), COUNT).await?);
        let mut scan = Scan::starting_with(db, "").await?;
        let mut statistics = Self::default();
        let mut seen = HashSet::new();
        let mut read = 0;
        while read < MAX_KEYS {
            let Some(keys) = scan.next().await? else {
                return Ok(statistics);
            };
            read += keys.len() as u64;
            for (key, at) in scan.records(&keys).await? {
                if seen.insert(key.clone()) {
                    statistics.groups.entry(key.group().clone()).or_default().add(at, now);
                }
            }
        }
        let all: u64 = scan.connection.run(&cmd("DBSIZE"), COUNT).await?;
        for counts in statistics.groups.values_mut() {
            for count in counts.per_minute.iter_mut().chain([&mut counts.total]) {
                *count = *count * all / read;
            }
        }
        statistics.estimated_at = Some(Instant::now());
        last_estimates.lock().clone_from(&statistics);
        Ok(statistics)
    }
}
