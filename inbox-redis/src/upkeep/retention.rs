//! Gives existing records a TTL, or a longer one, by scanning all keys.
//!
//! New records get their TTL when they are written. Others lack it because they predate the retention period, or
//! because a process that does not know the period wrote them, such as the CLI. The scan is therefore repeated.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, Error, ErrorKind, Result};
use parking_lot::Mutex;
use redis::cmd;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::checkpoints::is_seal;
use crate::connection::{Database, Scan};
use crate::error;
use crate::schema::lua;

pub(crate) const MIN_RETENTION: Duration = Duration::from_millis(1);
pub(crate) const MAX_RETENTION: Duration = Duration::from_secs(100 * 366 * 24 * 60 * 60);

/// The shortest TTL that a consumer or a background purge can set, unless the builder has a retention. Unlike a purge,
/// a TTL runs on while the consumer is down, and the broker then redelivers what was committed but not acknowledged.
const DEFAULT_FLOOR: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The duration above which a scan counts as slow. After a slow scan, we write an expiring marker key for each of its
/// groups, and all processes skip the group while that key exists.
const SLOW_SCAN: Duration = Duration::from_secs(1);

/// The TTL of a record that is already older than the retention when it first gets one, unless the retention is
/// shorter. After a long downtime, every record is that old, but the broker may still redeliver the last messages.
const GRACE_PERIOD: Duration = Duration::from_secs(10 * 60);

/// The pause after a store's first scan. Each further pause is twice as long, up to the [`scan_interval`], because a
/// process meets most of its groups soon after it starts.
const FIRST_PAUSE: Duration = Duration::from_secs(60);

/// The operation's description in "could not ..." error messages.
const EXPIRE: &str = "set the TTL of existing records";

/// Queues groups for the store's one scanning task, which covers all queued groups in each scan.
#[derive(Default)]
pub(crate) struct TtlScans {
    queue: Arc<Queue>,
    /// Ends the task's pause. The task exits when the store is dropped, which closes this channel.
    task: Mutex<Option<mpsc::Sender<()>>>,
}

/// A group stays queued until a scan has applied its latest retention, or has failed.
type Queue = Mutex<HashMap<ConsumerGroup, Request>>;

#[derive(Default)]
struct Request {
    retention: Duration,
    callers: Vec<oneshot::Sender<Result<()>>>,
}

impl TtlScans {
    /// Sets or raises the retention of a group's new and existing records.
    pub(crate) async fn raise(&self, db: &Arc<Database>, group: &ConsumerGroup, retention: Duration) -> Result<()> {
        // A periodic `Purge::everything` has no retention period. Its records must last until the next purge.
        if retention.is_zero() {
            return Ok(());
        }
        let retention = db.raise_retention(group, retention.clamp(floor(db), MAX_RETENTION));
        let scanned = match self.subscribe(group, retention) {
            Some(scanned) => {
                // If the channel is full, the task is about to wake anyway.
                let _ = self.task(db).try_send(());
                let stopped = |_| Error::new(ErrorKind::Unavailable, format!("could not {EXPIRE}: the scan stopped"));
                scanned.await.map_err(stopped)?
            }
            // Read one page, so that a missing `SCAN` permission fails this call too.
            None => Scan::starting_with(db, &db.keys.prefix).await?.next().await.map(drop),
        };
        scanned.or_else(|error| {
            if may_skip(db, retention, &error) {
                Ok(())
            } else {
                Err(error)
            }
        })
    }

    /// Queues a group, and returns the result of its scan. Returns `None` if another caller is waiting for that result.
    fn subscribe(&self, group: &ConsumerGroup, retention: Duration) -> Option<oneshot::Receiver<Result<()>>> {
        let mut queue = self.queue.lock();
        let request = queue.entry(group.clone()).or_default();
        request.callers.retain(|caller| !caller.is_closed());
        if request.retention >= retention && !request.callers.is_empty() {
            return None;
        }
        let (caller, scanned) = oneshot::channel();
        request.retention = retention.max(request.retention);
        request.callers.push(caller);
        Some(scanned)
    }

    /// Queues a group for the builder's retention, after the store has committed one of its messages. Other groups
    /// under the same prefix may belong to applications that keep their records.
    pub(crate) fn after_commit(&self, db: &Arc<Database>, group: &ConsumerGroup) {
        if let Some(retention) = db.retention.filter(|_| !group.is_internal()) {
            let callers = Vec::new();
            self.queue
                .lock()
                .entry(group.clone())
                .or_insert(Request { retention, callers });
            self.task(db);
        }
    }

    /// Starts the task unless it is running, and returns its channel.
    fn task(&self, db: &Arc<Database>) -> mpsc::Sender<()> {
        let mut task = self.task.lock();
        task.take_if(|task| task.is_closed());
        let start = || {
            let (wake, woken) = mpsc::channel(1);
            tokio::spawn(run(Arc::clone(db), Arc::clone(&self.queue), woken));
            wake
        };
        task.get_or_insert_with(start).clone()
    }
}

fn floor(db: &Database) -> Duration {
    db.retention.unwrap_or(DEFAULT_FLOOR)
}

/// Returns whether to ignore a failed scan. A Redis user without the `SCAN` permission can still have the shortest
/// retention, because no existing record needs a longer TTL for it.
fn may_skip(db: &Database, retention: Duration, error: &Error) -> bool {
    error.kind() == ErrorKind::Denied && retention == floor(db)
}

/// Returns the delay before a slow or background scan is repeated.
fn scan_interval(retention: Duration) -> Duration {
    (retention / 4).clamp(Duration::from_secs(1), Duration::from_secs(24 * 60 * 60))
}

async fn run(db: Arc<Database>, queue: Arc<Queue>, mut woken: mpsc::Receiver<()>) {
    let mut pause = FIRST_PAUSE;
    loop {
        scan_queue(&db, &queue).await;
        pause = pause.min(scan_interval(floor(&db)));
        match timeout(pause, woken.recv()).await {
            Ok(Some(())) => {}
            Ok(None) => return,
            Err(_elapsed) => pause *= 2,
        }
    }
}

/// Scans for the queued groups, and reports the result to their callers. Logs a failure that no caller gets.
async fn scan_queue(db: &Database, queue: &Queue) {
    let target = |(group, request): (&ConsumerGroup, &Request)| (group.clone(), request.retention);
    let groups: HashMap<_, _> = queue.lock().iter().map(target).collect();
    if groups.is_empty() {
        return;
    }
    let scanned = scan(db, &groups).await;
    let mut unreported = None;
    queue.lock().retain(|group, request| {
        if groups.get(group) != Some(&request.retention) {
            return true;
        }
        if request.callers.is_empty()
            && scanned
                .as_ref()
                .is_err_and(|error| !may_skip(db, request.retention, error))
        {
            unreported = Some(group.clone());
        }
        for caller in request.callers.drain(..) {
            let _ = caller.send(scanned.clone());
        }
        false
    });
    if let (Some(group), Err(error)) = (unreported, scanned) {
        tracing::warn!(
            code = "retention_update_failed",
            %group, error = format!("{error:#}"),
            help = "If this persists, fix the cause in `error`. Until then, existing records may keep their previous \
                    expiry time.",
            "could not update the expiry time of existing deduplication records, retrying later; if they expire \
             early, duplicates can run"
        );
    }
}

/// Applies each group's retention to its records, except for groups that have the marker of a slow scan.
async fn scan(db: &Database, groups: &HashMap<ConsumerGroup, Duration>) -> Result<()> {
    let markers: Vec<String> = groups.keys().map(|group| db.keys.extended(group)).collect();
    let applied: Vec<Option<u64>> = db.run(cmd("MGET").arg(markers), EXPIRE).await?;
    let due: HashMap<&ConsumerGroup, &Duration> = (groups.iter().zip(applied))
        .filter(|((_, retention), applied)| applied.map(u128::from) < Some(retention.as_millis()))
        .map(|(target, _)| target)
        .collect();
    if due.is_empty() {
        return Ok(());
    }
    let start = Instant::now();
    let mut scan = Scan::starting_with(db, &db.keys.prefix).await?;
    while let Some(names) = scan.next().await? {
        let keys = db.keys.parse_messages(&names);
        let mut ids = HashMap::<_, Vec<String>>::new();
        for key in keys.iter().filter(|key| due.contains_key(key.group()) && !is_seal(key)) {
            ids.entry(key.group()).or_default().push(key.id().to_string());
        }
        for (group, ids) in ids {
            let grace = GRACE_PERIOD.min(*due[group]);
            let expire = db.script(lua!("age", "expire"), group).arg(grace.as_millis()).arg(ids);
            let () = scan.connection.call(None, &expire, EXPIRE).await?;
        }
    }
    if start.elapsed() <= SLOW_SCAN {
        return Ok(());
    }
    for (group, retention) in due {
        let (marker, ttl_secs) = (db.keys.extended(group), scan_interval(*retention).as_secs());
        let write_marker = cmd("SET").arg((marker, retention.as_millis(), "EX", ttl_secs)).take();
        match scan.connection.run::<()>(&write_marker, EXPIRE).await {
            // The server is out of memory. The scan itself succeeded, and the marker key only lets later calls skip it,
            // so report success. An error would make the caller repeat the scan.
            Err(failure) if failure.downcast_ref().is_some_and(error::is_out_of_space) => break,
            written => written?,
        }
    }
    Ok(())
}
