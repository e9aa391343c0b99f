//! Data that released commits have written in the key-value format.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use base64::prelude::{BASE64_STANDARD, Engine};
use custom_store::Redb;
use inbox_core::{ErrorKind, Transactions, Upkeep};
use inbox_key_value::{KeyValue, KeyValueInbox, Scan};
use inbox_test_released::Loader;
use tempfile::TempDir;

inbox_test_released::tests!(Dumps since "84f0403");

#[derive(Default)]
struct Dumps(Vec<TempDir>);

impl Loader for Dumps {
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

/// Released versions start only if the key `[0]` is missing or has the value `[1]`.
#[tokio::test]
async fn migration_is_required_and_keeps_released_versions_from_starting() {
    let mut dumps = Dumps::default();
    let store = dumps.load(include_str!("fixtures/d99447e.txt")).await;
    let version = async || store.database().scan(Scan::new(vec![0]..vec![1], 9)).await.unwrap();
    assert_eq!(version().await, [(vec![0], vec![1])]);
    let error = store.ready().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Schema && error.to_string().contains("call `setup`"));
    store.setup().await.unwrap();
    store.ready().await.unwrap();
    assert_eq!(version().await, [(vec![0], vec![4])]);
}
