//! Finds out which format the stored data has.
//!
//! Versions 2 and 3 have the same keys, so a store works without `setup`. Version 3 only adds the hash `PREFIX:schema`,
//! which says that no keys of version 1 are left. Until it exists, each look-up also reads the record's old key.

use inbox_core::{ConsumerGroup, Error, ErrorKind, Key, MessageId, Result, SchemaVersion};
use redis::cmd;

use super::{Database, RecordLookup};
use crate::schema::OldKeys;

impl Database {
    /// Returns the old keys if a look-up must read them too. Fails if this store must not use the data.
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

    /// Reads the stored version again.
    pub(crate) async fn refresh_version(&self) -> Result<RecordLookup> {
        let record_lookup = match (accepted_version(self).await?, &self.v1_keys) {
            (None, Some(old)) => {
                let any = old.record(&ConsumerGroup::new("check")?, MessageId::new("check")?);
                match self.run(cmd("MGET").arg(any), "look up an old record").await {
                    Ok(()) => RecordLookup::BothKeys,
                    // This user cannot have written such keys. If another one has, the survey fails.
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
    /// Set if the records are in shards, which have their own prefixes.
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

/// Returns the stored version, if a store without shards may use the data.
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
