//! Runs the conformance suite and the kill test on the embedded stores.

#![allow(
    clippy::result_large_err,
    clippy::unwrap_used,
    reason = "redb's errors are large, and tests may panic"
)]

#[cfg(feature = "command")]
mod command;
mod consumer;
mod format;

use std::future::ready;
use std::path::{Path, PathBuf};

use custom_store::{Fjall, Redb, RedbTx};
use inbox_conformance::{KeyValueFixture, Law, kill_test};
use inbox_key_value::{KeyValue, Result};
use redb::TableDefinition;

/// A database in a new folder, which is deleted with the fixture.
fn fixture<K: KeyValue>(open: fn(PathBuf) -> Result<K>) -> KeyValueFixture {
    let folder = tempfile::tempdir().unwrap();
    KeyValueFixture::new(move || ready(open(folder.path().join("inbox"))))
}

/// A database that all processes of a kill test find by its name.
fn named<K: KeyValue>(name: &str, open: fn(PathBuf) -> Result<K>) -> KeyValueFixture {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    KeyValueFixture::new(move || ready(open(path.clone())))
}

fn redb_fixture() -> KeyValueFixture {
    const WRONG_TYPES: TableDefinition<u64, u64> = TableDefinition::new("inbox");
    fixture(Redb::open)
        .fail_statement_with(|tx: &mut RedbTx| Box::pin(async { assert!(tx.open_table(WRONG_TYPES).is_err()) }))
        .not_applicable(
            Law::EarlyEnd,
            "a handler only borrows the transaction, so it cannot end it",
        )
}

mod on_redb {
    inbox_conformance::laws!(super::redb_fixture());

    #[test]
    fn kills() {
        super::kill_test(1, async |name| super::named(name, super::Redb::open));
    }
}

fn fjall_fixture() -> KeyValueFixture {
    fixture(Fjall::open)
        .not_applicable(
            Law::FailedStatement,
            "writes are buffered until the commit, and cannot fail",
        )
        .not_applicable(
            Law::EarlyEnd,
            "a handler only borrows the transaction, so it cannot end it",
        )
}

mod on_fjall {
    inbox_conformance::laws!(super::fjall_fixture());

    #[test]
    fn kills() {
        super::kill_test(1, async |name| super::named(name, super::Fjall::open));
    }
}
