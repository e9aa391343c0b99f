//! Data that released commits have written in the key-value format.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use base64::prelude::{BASE64_STANDARD, Engine};
use custom_store::Redb;
use inbox_key_value::{KeyValue, KeyValueInbox};
use tempfile::TempDir;

inbox_test_released::tests!(Dumps since "84f0403");

#[derive(Default)]
struct Dumps(Vec<TempDir>);

impl inbox_test_released::Loader for Dumps {
    type Store = KeyValueInbox<Redb>;

    const EXTENSION: &str = "txt";
    const VERSION: Option<u32> = None;

    async fn load(&mut self, dump: &str) -> KeyValueInbox<Redb> {
        let folder = tempfile::tempdir().unwrap();
        let database = Redb::open(folder.path().join("inbox")).unwrap();
        let decode = |text| BASE64_STANDARD.decode(text).unwrap();
        let entries = dump.lines().map(|line| line.split_once(' ').unwrap());
        let writes = entries.map(|(key, value)| (decode(key), Some(decode(value))));
        let mut tx = database.begin().await.unwrap();
        database.write(&mut tx, writes.collect()).await.unwrap();
        database.commit(tx).await.unwrap();
        self.0.push(folder);
        KeyValueInbox::new(database)
    }
}
