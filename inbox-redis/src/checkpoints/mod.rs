//! Stores checkpoints, which record how far a consumer group has processed a broker's log.
//!
//! A group's checkpoint data is a set of named strings, called rows. The keys never expire, and are in the same hash
//! slot as the records of processed messages:
//!
//! - `inbox:checkpoint:NAME:GROUP` holds one row.
//! - `inbox:checkpoints:GROUP` is a sorted set of the row names.
//!
//! We do not keep all rows in one hash. That would require commands that the store uses nowhere else, so the Redis
//! user's ACL might not allow them.

use std::time::{Duration, Instant, SystemTime};

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{CheckpointRows, CheckpointSwap, ConsumerGroup, Error, ErrorKind, Key, Result};
use redis::cmd;

use crate::connection::{Database, Scan};
use crate::schema::{Script, lua, record};

static SCRIPT: &Script = lua!("checkpoints");

/// [`has_processed_messages`] gives up after scanning this many keys, or after [`MAX_SCAN_TIME`].
const MAX_SCANNED_KEYS: u64 = 200_000;
const MAX_SCAN_TIME: Duration = Duration::from_secs(5);

pub(crate) async fn read(db: &Database, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
    let read = db.script(SCRIPT, group).arg(("read", prefix));
    let (now, timeline, rows): (_, String, Vec<(String, String)>) = db.call(&read, "read the checkpoints").await?;
    db.pool.note_timeline(&timeline);
    // We normally check whether Redis has evicted keys when a transaction begins. An idle consumer begins no
    // transactions, but it keeps reading its checkpoints, so check here too.
    db.poll_evictions().await;
    Ok(CheckpointRows::new(rows, record::time(now), timeline))
}

pub(crate) async fn swap(db: &Database, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
    let texts = [swap.expected, swap.new].map(Option::unwrap_or_default);
    let call = db.script(SCRIPT, group).arg(("swap", swap.name, swap.timeline));
    db.call(&call.args(texts), "write a checkpoint").await
}

/// Changes a record's timestamp from `expected` to `new` with a compare-and-swap. Returns `false` if the record is
/// missing or has a different timestamp.
pub(crate) async fn redate(db: &Database, key: &Key, expected: SystemTime, new: SystemTime) -> Result<bool> {
    let call = db.script(SCRIPT, key.group());
    let verb = if is_seal(key) { "reseal" } else { "redate" };
    let call = call.arg((verb, key.id().to_string(), record::at(expected), record::at(new)));
    db.call(&call, "change the time of a record").await
}

/// Returns whether `key` is a group's seal, whose absence tells consumers that someone has wiped the records.
/// It must neither expire nor be purged.
pub(crate) fn is_seal(key: &Key) -> bool {
    key.id() == CheckpointTable::seal_id()
}

/// Returns whether the group has processed any message, by scanning the group's records.
///
/// A record alone is no proof, because a message that is still pending, such as a retry, has a record too. We therefore
/// look for a record whose message is not pending.
pub(crate) async fn has_processed_messages(db: &Database, group: &ConsumerGroup) -> Result<bool> {
    let start = Instant::now();
    let mut scan = Scan::starting_with(db, &db.keys.prefix).await?;
    for _ in 0..MAX_SCANNED_KEYS / scan.page_size {
        let Some(names) = scan.next().await? else {
            return Ok(false);
        };
        let records = names.iter().filter_map(|name| db.keys.parse_record(name));
        let of_group = records.filter(|record| record.group() == group);
        let messages: Vec<String> = of_group.map(|record| db.keys.pending(group, record.id())).collect();
        if !messages.is_empty() {
            let count = cmd("EXISTS").arg(&messages).take();
            let pending: usize = scan.connection.run(&count, "look for pending messages").await?;
            if pending < messages.len() {
                return Ok(true);
            }
        }
        if start.elapsed() > MAX_SCAN_TIME {
            break;
        }
    }
    let text = format!("the database has too many keys to tell whether the group {group} has processed messages");
    Err(Error::new(ErrorKind::Unsupported, text))
}
