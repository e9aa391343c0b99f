//! Counts records.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, Error, ErrorKind, RecordCounts, Result};
use parking_lot::Mutex;
use redis::cmd;

use crate::record::time;
use crate::scan::Scan;
use crate::shared::Shared;

/// The maximum number of keys to read. This takes a quarter of a second of the server's time.
const MAX_KEYS: u64 = 50_000;

/// How long estimates are used again. Operators ask for every group, and repeatedly.
const REUSE: Duration = Duration::from_secs(10);

/// A search for one record of a group gives up after this many keys, or this time.
const SEARCHED_KEYS: u64 = 200_000;
const LONGEST_SEARCH: Duration = Duration::from_secs(5);

/// The records of all groups.
#[derive(Clone, Default)]
pub(crate) struct Statistics {
    pub(crate) groups: BTreeMap<ConsumerGroup, RecordCounts>,
    /// If the numbers are estimates, the time at which they were made.
    pub(crate) estimated_at: Option<Instant>,
}

impl Statistics {
    /// Counts the records of all groups, or estimates their numbers if there are more than [`MAX_KEYS`] keys.
    pub(crate) async fn read(shared: &Shared, last_estimates: &Mutex<Self>) -> Result<Self> {
        const COUNT: &str = "count the records";
        let last = last_estimates.lock().clone();
        if last.estimated_at.is_some_and(|at| at.elapsed() < REUSE) {
            return Ok(last);
        }
        let now = time(shared.run(&cmd("TIME"), COUNT).await?);
        let mut scan = Scan::starting_with(shared, "").await?;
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

/// Returns whether the group has a record without a pending message.
pub(crate) async fn finds_processed(shared: &Shared, group: &ConsumerGroup) -> Result<bool> {
    let start = Instant::now();
    let mut scan = Scan::starting_with(shared, &shared.keys.prefix).await?;
    for _ in 0..SEARCHED_KEYS / scan.step {
        let Some(names) = scan.next().await? else {
            return Ok(false);
        };
        let records = names.iter().filter_map(|name| shared.keys.parse_record(name));
        let of_group = records.filter(|record| record.group() == group);
        let messages: Vec<String> = of_group.map(|record| shared.keys.pending(group, record.id())).collect();
        if !messages.is_empty() {
            let count = cmd("EXISTS").arg(&messages).take();
            let pending: usize = scan.connection.run(&count, "look for pending messages").await?;
            if pending < messages.len() {
                return Ok(true);
            }
        }
        if start.elapsed() > LONGEST_SEARCH {
            break;
        }
    }
    let text = format!("the database has too many keys to tell whether the group {group} has processed messages");
    Err(Error::new(ErrorKind::Unsupported, text))
}
