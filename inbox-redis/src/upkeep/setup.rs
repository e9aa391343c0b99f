//! [`Schema`]: finds out which format the stored data has, and migrates it.
//!
//! Versions 2 and 3 have the same keys, so a store works without `setup`. Version 3 only adds the hash `PREFIX:schema`,
//! which says that no keys of version 1 are left. Until it exists, each look-up also reads the record's old key.

#[path = "../schema/v1.rs"]
mod v1;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_core::{ConsumerGroup, Error, ErrorKind, Key, MessageId, Result, SchemaVersion, SetupProgress};
use parking_lot::Mutex;
use redis::cmd;

pub(crate) use self::v1::OldKeys;
use crate::shared::Shared;

/// The number of keys that a quick survey looks at.
pub(crate) const SAMPLE: u64 = 20_000;

/// Larger than usual, so that a check of a distant server gets its sample in time.
const SURVEY_STEP: u64 = SAMPLE / 8;

pub(crate) struct Schema {
    /// `None` if version 1 could not have this prefix.
    old_keys: Option<OldKeys>,
    /// `None` until the stored version has been read and accepted.
    look_up: Mutex<Option<LookUp>>,
    /// Whether a survey has found nothing to migrate. A probe does not repeat it then.
    is_surveyed: AtomicBool,
}

/// Where a record can be.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LookUp {
    CurrentKey,
    BothKeys,
}

/// What a search for keys of version 1 has found.
#[derive(Default)]
pub(crate) struct Survey {
    pub(crate) has_old_keys: bool,
    /// The prefixes of other stores with old keys. They differ from this store's only in the hash tag.
    pub(crate) other_prefixes: BTreeSet<String>,
    /// Whether the user may not run `SCAN`.
    pub(crate) is_denied: bool,
}

impl Schema {
    pub(crate) fn new(prefix: &str) -> Self {
        Self {
            old_keys: OldKeys::of(prefix),
            look_up: Mutex::new(None),
            is_surveyed: AtomicBool::new(false),
        }
    }

    /// Returns the old keys if a look-up must read them too. Fails if this store must not use the data.
    pub(crate) async fn old_keys(&self, shared: &Shared) -> Result<Option<&OldKeys>> {
        let known = *self.look_up.lock();
        let look_up = match known {
            Some(look_up) => look_up,
            None => Box::pin(self.refresh(shared)).await?,
        };
        Ok(self.old_keys.as_ref().filter(|_| look_up == LookUp::BothKeys))
    }

    pub(crate) async fn old_record(&self, shared: &Shared, key: &Key) -> Result<Option<String>> {
        Ok(self
            .old_keys(shared)
            .await?
            .map(|old| old.record(key.group(), key.id())))
    }

    async fn refresh(&self, shared: &Shared) -> Result<LookUp> {
        let look_up = match (accepted_version(shared).await?, &self.old_keys) {
            (None, Some(old)) => {
                let any = old.record(&ConsumerGroup::new("check")?, MessageId::new("check")?);
                match shared.run(cmd("MGET").arg(any), "look up an old record").await {
                    Ok(()) => LookUp::BothKeys,
                    // This user cannot have written such keys. If another one has, the survey fails.
                    Err(error) if error.kind() == ErrorKind::Denied => LookUp::CurrentKey,
                    Err(error) => return Err(error),
                }
            }
            _ => LookUp::CurrentKey,
        };
        *self.look_up.lock() = Some(look_up);
        Ok(look_up)
    }

    /// Fails if the data needs a migration, is too new, or has shards.
    pub(crate) async fn require_usable(&self, shared: &Shared) -> Result<()> {
        self.refresh(shared).await?;
        if !self.is_surveyed.load(Ordering::Relaxed) && self.survey(shared, SAMPLE).await?.has_old_keys {
            return SchemaVersion::V1.require_current();
        }
        Ok(())
    }

    /// Fails if a list of the group's pending messages would lack dead letters of version 1.
    pub(crate) async fn require_no_old_letters(&self, shared: &Shared, group: &ConsumerGroup) -> Result<()> {
        let Some(old) = self.old_keys(shared).await? else {
            return Ok(());
        };
        if shared
            .run(cmd("EXISTS").arg(old.letters(group)), "look for old dead letters")
            .await?
        {
            let message = "the group has dead letters of schema version 1; to migrate them, call `setup` or run \
                           `inbox setup` as a user who may run SCAN";
            return Err(Error::new(ErrorKind::Schema, message));
        }
        Ok(())
    }

    /// Searches about `limit` keys for those of version 1.
    pub(crate) async fn survey(&self, shared: &Shared, limit: u64) -> Result<Survey> {
        let mut survey = Survey::default();
        let Some(old) = &self.old_keys else { return Ok(survey) };
        let mut scan = old.scan(shared).await?;
        scan.step = SURVEY_STEP;
        for _ in 0..limit / SURVEY_STEP {
            let names = match scan.next().await {
                Err(error) if error.kind() == ErrorKind::Denied => {
                    survey.is_denied = true;
                    None
                }
                names => names?,
            };
            let Some(names) = names else { break };
            survey
                .other_prefixes
                .extend(names.iter().filter_map(|name| old.other_prefix(name)));
            if !old.messages(&mut scan.connection, &names).await?.is_empty() {
                survey.has_old_keys = true;
                *self.look_up.lock() = Some(LookUp::BothKeys);
                break;
            }
        }
        self.is_surveyed.store(!survey.has_old_keys, Ordering::Relaxed);
        Ok(survey)
    }

    pub(crate) async fn version(&self, shared: &Shared) -> Result<Option<SchemaVersion>> {
        let stored = Stored::read(shared).await?.version;
        if stored <= Some(SchemaVersion::CURRENT) && self.survey(shared, SAMPLE).await?.has_old_keys {
            return Ok(Some(SchemaVersion::V1));
        }
        Ok(stored)
    }

    /// Moves all keys of version 1, and then stores the version. Each step can be repeated, also by other processes.
    pub(crate) async fn migrate(
        &self,
        shared: &Shared,
        progress: &(dyn Fn(SetupProgress) + Send + Sync),
    ) -> Result<()> {
        let stored = accepted_version(shared).await?;
        // An old program may have run again since the last migration.
        let survey = self.survey(shared, SAMPLE).await?;
        if survey.is_denied || (stored.is_some() && !survey.has_old_keys) {
            return Ok(());
        }
        let mut connection = match &self.old_keys {
            None => shared.connection().await?,
            Some(old) => {
                let mut scan = old.scan(shared).await?;
                let mut done = 0;
                while let Some(names) = scan.next().await? {
                    let messages = old.messages(&mut scan.connection, &names).await?;
                    if !messages.is_empty() {
                        done += old.migrate(shared, &mut scan.connection, &messages).await?;
                        progress(SetupProgress::new("moving records and dead letters", done));
                    }
                }
                // After a failover, another connection could mark a server that lacks the last steps.
                scan.connection
            }
        };
        let version = (&shared.keys.schema, "version", SchemaVersion::CURRENT.get());
        let () = connection
            .run(cmd("HSET").arg(version), "store the schema version")
            .await?;
        *self.look_up.lock() = Some(LookUp::CurrentKey);
        Ok(())
    }
}

/// The contents of the hash `PREFIX:schema`.
pub(crate) struct Stored {
    version: Option<SchemaVersion>,
    /// Set if the records are in shards, which have their own prefixes.
    pub(crate) shards: Option<u16>,
}

impl Stored {
    pub(crate) async fn read(shared: &Shared) -> Result<Self> {
        let read = cmd("HMGET").arg((&shared.keys.schema, "version", "shards")).take();
        let (version, shards): (Option<u32>, _) = shared.run(&read, "read the schema version").await?;
        Ok(Self {
            version: version.map(SchemaVersion::new),
            shards,
        })
    }
}

/// Returns the stored version, if a store without shards may use the data.
async fn accepted_version(shared: &Shared) -> Result<Option<SchemaVersion>> {
    let Stored { version, shards } = Stored::read(shared).await?;
    require_shards(shared, shards.unwrap_or(1), 1)?;
    version.map_or(Ok(()), SchemaVersion::require_known)?;
    Ok(version)
}

pub(crate) fn require_shards(shared: &Shared, stored: u16, wanted: u16) -> Result<()> {
    if stored == wanted {
        return Ok(());
    }
    let message = format!(
        "the number of shards of the inbox `{}` is {stored}, not {wanted}; with another number, messages would miss \
         their records and be processed again; pass {stored} to `connect_shards`",
        shared.keys.prefix
    );
    Err(Error::new(ErrorKind::Schema, message))
}
