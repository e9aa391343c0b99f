//! What a script does to a [`Database`] behind the consumers' backs. None of it takes time, so no consumer comes between.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoints, Key, MessageId, Purge, Upkeep};

use crate::database::{Backup, Database, group};
use crate::setting::RETENTION;

/// Returns the answer to a request that crosses no network.
pub fn at_once<T>(request: impl Future<Output = T>) -> T {
    request.now_or_never().unwrap()
}

pub fn id(number: usize) -> MessageId {
    MessageId::new(format!("m{number}")).unwrap()
}

impl Database {
    /// Returns a connection that crosses no network.
    pub fn direct(&self) -> Self {
        let mut direct = self.clone();
        direct.network = None;
        direct
    }

    /// Restores a backup into the same server.
    pub fn restore_dump(&self, backup: &Backup) {
        self.restore(backup, false);
    }

    /// Promotes a replica behind a pooler. Only open transactions fail.
    pub fn fail_over(&self, replica: &Backup) {
        self.restore(replica, true);
    }

    /// Restores a backup that lacks the table of checkpoints, even one without a seal.
    pub fn restore_without_checkpoints(&self, backup: &Backup) {
        let rows = self.rows();
        self.restore_dump(backup);
        self.set_rows(&rows);
    }

    /// Returns the table of checkpoints.
    pub fn rows(&self) -> BTreeMap<String, String> {
        at_once(self.memory().read_checkpoints(&group(), "")).unwrap().rows
    }

    pub fn set_rows(&self, rows: &BTreeMap<String, String>) {
        at_once(self.direct().replace_checkpoints(rows));
    }

    /// Counts the records, including the canaries and the seal.
    pub fn records(&self) -> u64 {
        at_once(self.memory().count_records(&group())).unwrap().total
    }

    pub fn record_time(&self, id: MessageId) -> Option<SystemTime> {
        let record = at_once(self.memory().find(&Key::new(group(), id))).unwrap();
        record?.processed_at
    }

    /// Writes a record with a given time, or gives an existing one that time.
    pub fn put_record(&self, id: MessageId, time: SystemTime) {
        at_once(self.copy_record(id));
        let now = self.record_time(id).unwrap();
        at_once(self.memory().redate_record(&Key::new(group(), id), now, time)).unwrap();
    }

    pub fn delete_record(&self, id: MessageId) {
        at_once(self.memory().forget(&Key::new(group(), id))).unwrap();
    }

    /// Deletes the records of the first messages, and leaves the canaries.
    pub fn delete_records(&self, count: usize) {
        (0..count).for_each(|number| self.delete_record(id(number)));
    }

    /// Deletes the canaries and the seal too.
    pub fn delete_all_records(&self) {
        self.delete_older_than(Duration::ZERO);
        assert_eq!(self.records(), 0);
    }

    /// Deletes the canaries too, but leaves the seal, as an expiry does.
    pub fn expire_all_records(&self) {
        at_once(self.expire(Duration::ZERO));
        assert_eq!(self.records_besides_the_seal(), 0);
    }

    pub fn records_besides_the_seal(&self) -> u64 {
        self.records() - u64::from(self.record_time(CheckpointTable::seal_id()).is_some())
    }

    /// Deletes old records without a look at the checkpoints, as an older version does.
    pub fn delete_old_records(&self) {
        self.delete_older_than(RETENTION);
    }

    fn delete_older_than(&self, age: Duration) {
        // A purge deletes only so many in one step.
        loop {
            let purged = at_once(self.memory().purge(&Purge::older_than(age))).unwrap();
            if purged.removed == 0 {
                return;
            }
        }
    }
}
