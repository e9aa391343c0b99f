//! Sets up and checks the store, and finds, counts and deletes records.

use std::collections::BTreeSet;
use std::time::Duration;

use inbox_core::{
    ConsumerGroup, Health, Key, Purge, Purged, Record, RecordCounts, Result, SchemaVersion, SetupProgress, Upkeep,
    async_trait,
};
use redis::cmd;

use crate::statistics::Statistics;
use crate::store::RedisInbox;
use crate::{check, record, retention, script};

#[async_trait]
impl Upkeep for RedisInbox {
    /// Migrates the keys of schema version 1, and stores the version. The first call scans all keys of the database, in
    /// small steps.
    ///
    /// Until then, each claim also looks for the message's record under its old key. This also remains so if the user
    /// may not run `SCAN`, which [`check`](Self::check) reports.
    async fn setup(&self) -> Result<()> {
        self.setup_with_progress(&|_| {}).await
    }

    async fn setup_with_progress(&self, progress: &(dyn Fn(SetupProgress) + Send + Sync)) -> Result<()> {
        self.schema.migrate(&self.shared, progress).await
    }

    /// Recognizes version 1 by its keys, of which this method searches about 20,000. Returns `None` for version 2, which
    /// has the same keys as a current store that is used without `setup`.
    async fn schema_version(&self) -> Result<Option<SchemaVersion>> {
        self.schema.version(&self.shared).await
    }

    /// Scans all keys of the database, in small steps. Never shortens the [builder's](crate::Builder::retention)
    /// retention.
    async fn keep_records_for(&self, group: &ConsumerGroup, retention: Duration) -> Result<()> {
        retention::raise(&self.shared, group, retention).await
    }

    async fn check(&self) -> Result<Health> {
        check::check(self).await
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        let name = self.key(key.group(), key.id());
        let old_name = self.schema.old_record(&self.shared, key).await?;
        let values: Vec<Option<String>> = self
            .shared
            .run(cmd("MGET").arg((&name, old_name)), "look up a record")
            .await?;
        let Some(value) = values.iter().flatten().next() else {
            return Ok(None);
        };
        Ok(Some(Record::new(key.clone(), record::read(&name, value)?)))
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        let old_name = self.schema.old_record(&self.shared, key).await?;
        let forget = self.shared.script_for(&script::FORGET, key).arg(old_name);
        self.change_durably(key, &forget).await
    }

    /// Does nothing, because Redis deletes each record after the [retention](crate::Builder::retention).
    async fn purge(&self, _purge: &Purge) -> Result<Purged> {
        Ok(Purged::default())
    }

    /// Returns 0, because a purge deletes nothing.
    async fn count_old(&self, _group: &ConsumerGroup, _older_than: Duration) -> Result<u64> {
        Ok(0)
    }

    /// Reads at most 50,000 keys. If the database contains more, the result may lack groups that have few records and
    /// no pending messages.
    async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        self.schema.require_usable(&self.shared).await?;
        let pending = cmd("SMEMBERS")
            .arg(format!("{}:groups", self.shared.keys.prefix))
            .take();
        let pending: Vec<String> = self
            .shared
            .run(&pending, "list the groups with pending messages")
            .await?;
        let mut groups: BTreeSet<ConsumerGroup> = pending.iter().map(ConsumerGroup::new).collect::<Result<_>>()?;
        groups.extend(
            Statistics::read(&self.shared, &self.last_estimates)
                .await?
                .groups
                .into_keys(),
        );
        Ok(groups.into_iter().filter(|group| !group.is_internal()).collect())
    }

    /// Reads at most 50,000 keys. If the database contains more, returns estimates, which can be ten seconds old.
    async fn count_records(&self, group: &ConsumerGroup) -> Result<RecordCounts> {
        self.schema.require_usable(&self.shared).await?;
        let mut statistics = Statistics::read(&self.shared, &self.last_estimates).await?;
        let mut counts = statistics.groups.remove(group).unwrap_or_default();
        counts.is_estimate = statistics.estimated_at.is_some();
        Ok(counts)
    }
}
