//! [`Setup`], which migrates schema version 1 keys and stores the current version.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_core::{ErrorKind, Key, Result, SchemaVersion, SetupProgress, to_ticks};
use redis::{Cmd, Pipeline};

use crate::connection::version::{StoredSchema, accepted_version};
use crate::connection::{Connection, Database, RecordLookup, Scan, pipeline};
use crate::schema::record::{MICROSECOND, V1_CLAIM};
use crate::schema::{OldKeys, lua};

/// The operation's description in "could not ..." error messages.
const MIGRATE: &str = "read or migrate the keys of schema version 1";

/// The number of keys to examine in a quick search for schema version 1 data.
pub(crate) const SAMPLED_KEYS: u64 = 20_000;

/// The `SCAN` page size when searching for version 1 keys. It is larger than the default, so that sampling a
/// high-latency server takes few round trips and does not time out.
const SEARCH_PAGE_SIZE: u64 = SAMPLED_KEYS / 8;

#[derive(Default)]
pub(crate) struct Setup {
    /// Set if the last search found no version 1 keys, so that readiness checks can skip the search.
    found_no_old_keys: AtomicBool,
}

/// A message that has a record or a dead letter in the schema version 1 format.
struct OldMessage {
    key: Key,
    /// The dead letter's `died_at` timestamp, followed by `published_at` if known, in microseconds. Empty if the
    /// message has no dead letter.
    times: Vec<i64>,
}

/// The result of searching for schema version 1 keys.
#[derive(Default)]
pub(crate) struct OldKeySearch {
    pub(crate) has_old_keys: bool,
    /// The search may find version 1 keys with our prefix but a different hash tag, which this store does not see.
    /// These are the prefixes that the user would have to configure to see those keys.
    pub(crate) other_prefixes: BTreeSet<String>,
    /// Whether the Redis user lacks permission to run `SCAN`.
    pub(crate) is_denied: bool,
}

impl Setup {
    /// Fails if the stored data needs a migration, has a schema version that is too new, or is split into shards.
    pub(crate) async fn require_usable(&self, db: &Database) -> Result<()> {
        db.refresh_version().await?;
        if !self.found_no_old_keys.load(Ordering::Relaxed) && self.search_old_keys(db, SAMPLED_KEYS).await?.has_old_keys
        {
            return SchemaVersion::V1.require_current();
        }
        Ok(())
    }

    /// Scans up to about `limit` keys for schema version 1 data.
    pub(crate) async fn search_old_keys(&self, db: &Database, limit: u64) -> Result<OldKeySearch> {
        let mut search = OldKeySearch::default();
        let Some(old) = &db.v1_keys else { return Ok(search) };
        let mut scan = Scan::starting_with(db, &old.start()).await?;
        scan.page_size = SEARCH_PAGE_SIZE;
        for _ in 0..limit / SEARCH_PAGE_SIZE {
            let names = match scan.next().await {
                Err(error) if error.kind() == ErrorKind::Denied => {
                    search.is_denied = true;
                    None
                }
                names => names?,
            };
            let Some(names) = names else { break };
            let other_prefixes = names.iter().filter_map(|name| old.other_prefix(name));
            search.other_prefixes.extend(other_prefixes);
            if !old_messages(old, &mut scan.connection, &names).await?.is_empty() {
                search.has_old_keys = true;
                *db.record_lookup.lock() = Some(RecordLookup::BothKeys);
                break;
            }
        }
        self.found_no_old_keys.store(!search.has_old_keys, Ordering::Relaxed);
        Ok(search)
    }

    pub(crate) async fn version(&self, db: &Database) -> Result<Option<SchemaVersion>> {
        let stored = StoredSchema::read(db).await?.version;
        if stored <= Some(SchemaVersion::CURRENT) && self.search_old_keys(db, SAMPLED_KEYS).await?.has_old_keys {
            return Ok(Some(SchemaVersion::V1));
        }
        Ok(stored)
    }

    /// Migrates all version 1 keys, and then stores the current schema version. Every step is idempotent, so the
    /// migration can be rerun or run by several processes.
    pub(crate) async fn migrate(&self, db: &Database, progress: &(dyn Fn(SetupProgress) + Send + Sync)) -> Result<()> {
        let stored = accepted_version(db).await?;
        // Search even if a version is stored, because the data can have version 1 keys that were written after an
        // earlier migration.
        let search = self.search_old_keys(db, SAMPLED_KEYS).await?;
        let needs_scan = search.has_old_keys || stored.is_none();
        let mut connection = match &db.v1_keys {
            // A stored version says that no version 1 keys remain, which we cannot tell without `SCAN`.
            _ if needs_scan && search.is_denied => return Ok(()),
            _ if !needs_scan && stored == Some(SchemaVersion::CURRENT) => return Ok(()),
            Some(old) if needs_scan => {
                let mut scan = Scan::starting_with(db, &old.start()).await?;
                let mut done = 0;
                while let Some(names) = scan.next().await? {
                    let messages = old_messages(old, &mut scan.connection, &names).await?;
                    if !messages.is_empty() {
                        done += move_all(db, old, &mut scan.connection, &messages).await?;
                        progress(SetupProgress::new("moving records and dead letters", done));
                    }
                }
                // Keep the scan's connection, so that we store the version on the server that we just migrated. After a
                // failover, a new connection could reach a server that missed the last migration writes, and we would
                // wrongly mark that server as migrated.
                scan.connection
            }
            _ => db.connection().await?,
        };
        let version = Cmd::hset(&db.keys.schema, "version", SchemaVersion::CURRENT.get());
        let () = connection.run(&version, "store the schema version").await?;
        *db.record_lookup.lock() = Some(RecordLookup::CurrentKey);
        Ok(())
    }
}

/// Returns the messages that have a version 1 record or dead letter among the keys in `names`.
///
/// A key of the current schema can have a name that looks like a version 1 key, so we also check that the key's value
/// has the version 1 format.
async fn old_messages(old: &OldKeys, connection: &mut Connection, names: &[String]) -> Result<Vec<OldMessage>> {
    let keys: Vec<Key> = names.iter().filter_map(|name| old.parse_own(name)).collect();
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    let mut reads = Pipeline::new();
    for key in &keys {
        let record = old.record(key.group(), key.id());
        let letter = format!("{record}:letter");
        reads.cmd("MGET").arg(record);
        reads.cmd("HMGET").arg((letter, "died_at", "published_at"));
    }
    let replies: Vec<Vec<Option<String>>> = connection.send(&reads, MIGRATE).await?;
    let micros = |time: &Option<String>| Some(to_ticks(humantime::parse_rfc3339(time.as_ref()?).ok()?, MICROSECOND));
    let (pairs, _) = replies.as_chunks();
    let messages = keys.into_iter().zip(pairs).filter_map(|(key, [record, letter])| {
        let has_record = record.iter().flatten().any(|value| value.contains(V1_CLAIM));
        let times: Vec<i64> = letter.iter().map_while(micros).collect();
        (has_record || !times.is_empty()).then_some(OldMessage { key, times })
    });
    Ok(messages.collect())
}

/// Migrates each message atomically, so that a concurrent claim always finds the record under either its old or its new
/// key. Returns the number of messages migrated, excluding those that another process migrated first.
async fn move_all(db: &Database, old: &OldKeys, connection: &mut Connection, messages: &[OldMessage]) -> Result<u64> {
    let commands = pipeline(messages.iter().enumerate().map(|(index, OldMessage { key, times })| {
        let record = old.record(key.group(), key.id());
        let names = (&record, format!("{record}:letter"), old.dead_letters(key.group()));
        let call = db.script_for(lua!("migrate"), key).arg(names).arg(times);
        // The first call uses `EVAL`, which also caches the script for the following `EVALSHA` calls.
        if index == 0 { call.with_text() } else { call.by_hash() }
    }));
    let moved: Vec<u64> = connection.send(&commands, MIGRATE).await?;
    Ok(moved.iter().sum())
}
