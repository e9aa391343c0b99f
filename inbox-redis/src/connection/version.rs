//! Detects the schema version of the stored data.
//!
//! - Version 1 used different key names.
//! - Version 2 introduced the current key names. It stores no version number.
//! - Version 3 has the same key names. `setup` migrates any version 1 keys, and then stores the version number in the
//!   `PREFIX:schema` hash.
//! - Version 4 adds lanes and notes. Data of version 3 needs no change, but `setup` must raise the stored version
//!   before we write any, so that processes of version 3 no longer start.
//!
//! A store also works if `setup` has never run. Version 1 keys may then remain, so each lookup of a message's record
//! reads both the current key and the version 1 key.

use inbox_core::{ConsumerGroup, Error, ErrorKind, Key, MessageId, Result, SchemaVersion};
use redis::cmd;

use super::{Database, RecordLookup};
use crate::schema::OldKeys;

impl Database {
    /// Returns the builder of schema version 1 key names, or `None` if lookups need not read such keys.
    ///
    /// Fails if another version is stored, or if the data is sharded but this store was opened without shards.
    pub(crate) async fn old_keys(&self) -> Result<Option<&OldKeys>> {
        let known = *self.record_lookup.lock();
        let record_lookup = match known {
            Some(record_lookup) => record_lookup,
            None => Box::pin(self.refresh_version()).await?,
        };
        Ok(self
            .v1_keys
            .as_ref()
            .filter(|_| record_lookup == RecordLookup::BothKeys))
    }

    pub(crate) async fn old_record(&self, key: &Key) -> Result<Option<String>> {
        let old_keys = self.old_keys().await?;
        Ok(old_keys.map(|old| old.record(key.group(), key.id())))
    }

    /// Rereads the stored schema version, and updates which keys record lookups read.
    pub(crate) async fn refresh_version(&self) -> Result<RecordLookup> {
        let version = accepted_version(self).await?;
        version.map_or(Ok(()), SchemaVersion::require_current)?;
        let record_lookup = match (version, &self.v1_keys) {
            (None, Some(old)) => {
                let any = old.record(&ConsumerGroup::new("check")?, MessageId::new("check")?);
                match self.run(cmd("MGET").arg(any), "look up an old record").await {
                    Ok(()) => RecordLookup::BothKeys,
                    // This Redis user may not access version 1 keys, so it cannot have written any, and we skip them.
                    // Another user might have written some. `Setup::search_old_keys` detects that case: it finds the
                    // keys with `SCAN`, and fails when it tries to read them.
                    Err(error) if error.kind() == ErrorKind::Denied => RecordLookup::CurrentKey,
                    Err(error) => return Err(error),
                }
            }
            _ => RecordLookup::CurrentKey,
        };
        *self.record_lookup.lock() = Some(record_lookup);
        Ok(record_lookup)
    }
}

/// The contents of the hash `PREFIX:schema`.
pub(crate) struct StoredSchema {
    pub(crate) version: Option<SchemaVersion>,
    /// The number of shards that the data is split into, each with its own key prefix. `None` unless `connect_shards`
    /// has been called for this inbox.
    pub(crate) shards: Option<u16>,
}

impl StoredSchema {
    pub(crate) async fn read(db: &Database) -> Result<Self> {
        let read = cmd("HMGET").arg((&db.keys.schema, "version", "shards")).take();
        let (version, shards): (Option<u32>, _) = db.run(&read, "read the schema version").await?;
        let version = version.map(SchemaVersion::new);
        Ok(Self { version, shards })
    }
}

/// Returns the stored schema version, and fails if it is too new.
///
/// Also fails if the data under this key prefix was split into several shards. Each shard has a prefix of its own, so
/// `db` would not find the shards' records.
pub(crate) async fn accepted_version(db: &Database) -> Result<Option<SchemaVersion>> {
    let StoredSchema { version, shards } = StoredSchema::read(db).await?;
    require_shards(db, shards.unwrap_or(1), 1)?;
    version.map_or(Ok(()), SchemaVersion::require_known)?;
    Ok(version)
}

pub(crate) fn require_shards(db: &Database, stored: u16, wanted: u16) -> Result<()> {
    if stored == wanted {
        return Ok(());
    }
    let message = format!(
        "the number of shards of the inbox `{}` is {stored}, not {wanted}; with another number, messages would miss \
         their records and be processed again; pass {stored} to `connect_shards`",
        db.keys.prefix
    );
    Err(Error::new(ErrorKind::Schema, message))
}
