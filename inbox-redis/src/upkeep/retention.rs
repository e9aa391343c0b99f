//! Extends a group's record retention beyond the default set in the builder.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, ErrorKind, Result, to_ticks};
use parking_lot::Mutex;
use redis::cmd;

use crate::connection::{Database, Scan};
use crate::error;
use crate::schema::lua;
use crate::schema::record::MICROSECOND;

pub(crate) const MAX_RETENTION: Duration = Duration::from_secs(100 * 366 * 24 * 60 * 60);

/// The duration above which a scan that extends the TTLs of a group's records counts as slow.
///
/// We normally repeat the scan on every call, because a process with a shorter retention may have added records since
/// the last scan. After a slow scan, we instead write an expiring marker key, and all processes skip the scan while
/// that key exists.
const SLOW_SCAN: Duration = Duration::from_secs(1);

/// The operation's description in "could not ..." error messages.
const EXTEND: &str = "extend the retention of existing records";

/// A group, and its retention in milliseconds.
type ScanTarget = (ConsumerGroup, u64);

/// The scans that this store is running to extend the TTLs of existing records. We track them to avoid running two
/// identical scans at once.
#[derive(Default)]
pub(crate) struct RunningScans(Mutex<HashSet<ScanTarget>>);

/// Keeps a scan registered in [`RunningScans`] until the guard is dropped.
struct ScanGuard<'p> {
    running_scans: &'p RunningScans,
    target: ScanTarget,
}

impl RunningScans {
    /// Registers a scan. Returns `None` if a scan for the same group and retention is already running.
    fn begin(&self, target: ScanTarget) -> Option<ScanGuard<'_>> {
        let is_new = self.0.lock().insert(target.clone());
        is_new.then(|| ScanGuard {
            running_scans: self,
            target,
        })
    }
}

impl Drop for ScanGuard<'_> {
    fn drop(&mut self) {
        self.running_scans.0.lock().remove(&self.target);
    }
}

/// Raises the retention of a group's new and existing records.
pub(crate) async fn raise(
    db: &Database,
    running_scans: &RunningScans,
    group: &ConsumerGroup,
    retention: Duration,
) -> Result<()> {
    let retention = retention.clamp(db.retention, MAX_RETENTION);
    db.raise_retention(group, retention);
    match extend(db, running_scans, group).await {
        // Extending existing records needs the `SCAN` permission. Ignore a denial if the caller wants no more than the
        // retention set in the builder. A Redis user without `SCAN` can then still get a long retention, by setting it
        // in the builder.
        Err(error) if error.kind() == ErrorKind::Denied && retention == db.retention => Ok(()),
        extended => extended,
    }
}

async fn extend(db: &Database, running_scans: &RunningScans, group: &ConsumerGroup) -> Result<()> {
    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    let retention = db.retention_millis(group);
    let marker = db.keys.extended(group);
    let extended: Option<u64> = db.run(cmd("GET").arg(&marker), EXTEND).await?;
    if extended >= Some(retention) {
        return Ok(());
    }
    let start = Instant::now();
    let mut scan = Scan::starting_with(db, &db.keys.prefix).await?;
    // If another task is already running this scan, we return early below. Scan one page before that, so that a missing
    // `SCAN` permission fails this call too.
    extend_page(db, &mut scan, group).await?;
    let Some(_guard) = running_scans.begin((group.clone(), retention)) else {
        return Ok(());
    };
    while extend_page(db, &mut scan, group).await? {}
    if start.elapsed() > SLOW_SCAN {
        let marker_ttl_secs = DAY.min(db.retention / 4).as_secs().max(1);
        let write_marker = cmd("SET").arg((&marker, retention, "EX", marker_ttl_secs)).take();
        match scan.connection.run(&write_marker, EXTEND).await {
            // The server is out of memory. The scan itself succeeded, and the marker key only lets later calls skip it,
            // so report success. An error would make the caller repeat the scan.
            Err(failure) if failure.downcast_ref().is_some_and(error::is_out_of_space) => {}
            written => return written,
        }
    }
    Ok(())
}

/// Extends the TTL of the group's records in the next page of the scan. Returns `false` if no pages were left.
async fn extend_page(db: &Database, scan: &mut Scan<'_>, group: &ConsumerGroup) -> Result<bool> {
    let Some(mut keys) = scan.next().await? else {
        return Ok(false);
    };
    keys.retain(|key| db.keys.parse_record(key).is_some_and(|key| key.group() == group));
    let records = scan.records(&keys).await?;
    if !records.is_empty() {
        let times = records
            .iter()
            .map(|(key, at)| (key.id().to_string(), to_ticks(*at, MICROSECOND)));
        let extend = db.script(lua!("extend"), group).args(times);
        let () = scan.connection.call(None, &extend, EXTEND).await?;
    }
    Ok(true)
}
