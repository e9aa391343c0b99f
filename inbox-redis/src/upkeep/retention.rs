//! Makes the records of a group last longer than the builder's retention.

use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, ErrorKind, Result, to_ticks};
use redis::cmd;

use crate::connection::{Database, Scan};
use crate::schema::lua;
use crate::schema::record::MICROSECOND;

pub(crate) const MAX_RETENTION: Duration = Duration::from_secs(100 * 366 * 24 * 60 * 60);

/// Passes over the records are repeated, because processes with a shorter retention may have written more. After a pass
/// that takes longer than this, all processes skip them for a while.
const SLOW_PASS: Duration = Duration::from_secs(1);

/// Raises the retention of a group's new and existing records.
pub(crate) async fn raise(db: &Database, group: &ConsumerGroup, retention: Duration) -> Result<()> {
    let retention = retention.clamp(db.retention, MAX_RETENTION);
    db.raise_retention(group, retention);
    match extend(db, group).await {
        // A user who may not scan can still set the same retention in the builder.
        Err(error) if error.kind() == ErrorKind::Denied && retention == db.retention => Ok(()),
        extended => extended,
    }
}

async fn extend(db: &Database, group: &ConsumerGroup) -> Result<()> {
    const EXTEND: &str = "extend the retention of existing records";
    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    let retention = db.retention_millis(group);
    let note = db.keys.extended(group);
    let extended: Option<u64> = db.run(cmd("GET").arg(&note), EXTEND).await?;
    if extended >= Some(retention) {
        return Ok(());
    }
    let start = Instant::now();
    let mut scan = Scan::starting_with(db, &db.keys.prefix).await?;
    while let Some(mut keys) = scan.next().await? {
        keys.retain(|key| db.keys.parse_record(key).is_some_and(|key| key.group() == group));
        let records = scan.records(&keys).await?;
        if !records.is_empty() {
            let times = records
                .iter()
                .map(|(key, at)| (key.id().to_string(), to_ticks(*at, MICROSECOND)));
            let extend = db.script(lua!("extend"), group).args(times);
            let () = scan.connection.call(None, &extend, EXTEND).await?;
        }
    }
    if start.elapsed() > SLOW_PASS {
        let pause = DAY.min(db.retention / 4).as_secs().max(1);
        let write_note = cmd("SET").arg((&note, retention, "EX", pause)).take();
        let () = scan.connection.run(&write_note, EXTEND).await?;
    }
    Ok(())
}
