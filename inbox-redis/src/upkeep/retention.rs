//! Gives a group's existing records a TTL, or a longer one, by scanning all keys.
//!
//! New records get their TTL when they are written. Others lack it because they predate the retention period, or
//! because a process that does not know the period wrote them, such as the CLI. The scan is therefore repeated.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, ErrorKind, Result};
use parking_lot::Mutex;
use redis::cmd;

use crate::connection::{Database, Scan};
use crate::error;
use crate::schema::lua;

pub(crate) const MIN_RETENTION: Duration = Duration::from_millis(1);
pub(crate) const MAX_RETENTION: Duration = Duration::from_secs(100 * 366 * 24 * 60 * 60);

/// The duration above which a scan counts as slow. After a slow scan, we write an expiring marker key, and all
/// processes skip the scan while that key exists.
const SLOW_SCAN: Duration = Duration::from_secs(1);

/// The TTL of a record that is already older than the retention when it first gets one, unless the retention is
/// shorter. After a long downtime, every record is that old, but the broker may still redeliver the last messages.
const GRACE_PERIOD: Duration = Duration::from_secs(10 * 60);

/// The longest delay before a failed background scan is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The operation's description in "could not ..." error messages.
const EXPIRE: &str = "set the TTL of existing records";

/// A group, and its retention in milliseconds.
type ScanTarget = (ConsumerGroup, u64);

/// A store's scans that set the TTLs of existing records.
#[derive(Default)]
pub(crate) struct TtlScans {
    /// The running scans. We track them to avoid running two identical scans at once.
    running: Mutex<HashSet<ScanTarget>>,
    /// When each group's next [background scan](Self::start_if_due) is due, or `None` while that scan runs.
    due: Mutex<HashMap<ConsumerGroup, Option<Instant>>>,
    /// Held by the background scan that runs, so that many groups do not scan at once.
    turn: tokio::sync::Mutex<()>,
}

/// Keeps a scan registered in [`TtlScans::running`] until the guard is dropped.
struct ScanGuard<'p> {
    scans: &'p TtlScans,
    target: ScanTarget,
}

impl Drop for ScanGuard<'_> {
    fn drop(&mut self) {
        self.scans.running.lock().remove(&self.target);
    }
}

impl TtlScans {
    /// Sets or raises the retention of a group's new and existing records.
    pub(crate) async fn raise(&self, db: &Database, group: &ConsumerGroup, retention: Duration) -> Result<()> {
        // A periodic `Purge::everything` has no retention period. Its records must last until the next purge.
        if retention.is_zero() {
            return Ok(());
        }
        let retention = retention.clamp(db.retention.unwrap_or(MIN_RETENTION), MAX_RETENTION);
        db.raise_retention(group, retention);
        match self.scan(db, group).await {
            // Ignore a denial if the caller wants no more than the retention set in the builder. A Redis user without
            // the `SCAN` permission can then still have a retention, by setting it in the builder.
            Err(error) if error.kind() == ErrorKind::Denied && Some(retention) == db.retention => Ok(()),
            scanned => scanned,
        }
    }

    /// Applies the builder's retention to the existing records of a group, in a background task.
    ///
    /// Call this only for a group whose messages the store processes. Other groups under the same prefix may belong to
    /// applications that keep their records.
    pub(crate) fn start_if_due(self: &Arc<Self>, db: &Arc<Database>, group: &ConsumerGroup) {
        let Some(retention) = db.retention.filter(|_| self.take_due(group)) else {
            return;
        };
        let (scans, db, group) = (Arc::clone(self), Arc::clone(db), group.clone());
        tokio::spawn(async move {
            let _turn = scans.turn.lock().await;
            let mut delay = scan_interval(retention);
            if let Err(error) = scans.raise(&db, &group, retention).await {
                tracing::warn!(
                    code = "retention_update_failed",
                    %group, error = format!("{error:#}"),
                    help = "If this persists, fix the cause in `error`. Until then, existing records may keep their \
                            previous expiry time.",
                    "could not update the expiry time of existing deduplication records, retrying later; if they \
                     expire early, duplicates can run"
                );
                delay = delay.min(RETRY_DELAY);
            }
            scans.due.lock().insert(group, Some(Instant::now() + delay));
        });
    }

    /// Returns whether the group's background scan is due, and if so marks it as running.
    fn take_due(&self, group: &ConsumerGroup) -> bool {
        let mut due = self.due.lock();
        let has_passed = |at: &Option<Instant>| at.is_some_and(|at| at <= Instant::now());
        let is_due = !group.is_internal() && due.get(group).is_none_or(has_passed);
        if is_due {
            due.insert(group.clone(), None);
        }
        is_due
    }

    /// Registers a scan. Returns `None` if a scan for the same group and retention is already running.
    fn begin(&self, target: ScanTarget) -> Option<ScanGuard<'_>> {
        let is_new = self.running.lock().insert(target.clone());
        is_new.then(|| ScanGuard { scans: self, target })
    }

    async fn scan(&self, db: &Database, group: &ConsumerGroup) -> Result<()> {
        let Some(millis) = db.retention_millis(group) else {
            return Ok(());
        };
        let marker = db.keys.extended(group);
        let applied: Option<u64> = db.run(cmd("GET").arg(&marker), EXPIRE).await?;
        if applied >= Some(millis) {
            return Ok(());
        }
        let start = Instant::now();
        let retention = Duration::from_millis(millis);
        let grace = GRACE_PERIOD.min(retention);
        let mut scan = Scan::starting_with(db, &db.keys.prefix).await?;
        // If another task is already running this scan, we return early below. Scan one page before that, so that a
        // missing `SCAN` permission fails this call too.
        expire_page(db, &mut scan, group, grace).await?;
        let Some(_guard) = self.begin((group.clone(), millis)) else {
            return Ok(());
        };
        while expire_page(db, &mut scan, group, grace).await? {}
        if start.elapsed() > SLOW_SCAN {
            let marker_ttl_secs = scan_interval(retention).as_secs();
            let write_marker = cmd("SET").arg((&marker, millis, "EX", marker_ttl_secs)).take();
            match scan.connection.run(&write_marker, EXPIRE).await {
                // The server is out of memory. The scan itself succeeded, and the marker key only lets later calls skip
                // it, so report success. An error would make the caller repeat the scan.
                Err(failure) if failure.downcast_ref().is_some_and(error::is_out_of_space) => {}
                written => return written,
            }
        }
        Ok(())
    }
}

/// Returns the delay before a slow or background scan is repeated.
fn scan_interval(retention: Duration) -> Duration {
    (retention / 4).clamp(Duration::from_secs(1), Duration::from_secs(24 * 60 * 60))
}

/// Sets the TTL of the group's records in the next page of the scan. Returns `false` if no pages were left.
async fn expire_page(db: &Database, scan: &mut Scan<'_>, group: &ConsumerGroup, grace: Duration) -> Result<bool> {
    let Some(names) = scan.next().await? else {
        return Ok(false);
    };
    let mut keys = db.keys.parse_messages(&names);
    keys.retain(|key| key.group() == group);
    if !keys.is_empty() {
        let expire = db.script(lua!("age", "expire"), group).arg(grace.as_millis());
        let expire = expire.args(keys.iter().map(|key| key.id().to_string()));
        let () = scan.connection.call(None, &expire, EXPIRE).await?;
    }
    Ok(true)
}
