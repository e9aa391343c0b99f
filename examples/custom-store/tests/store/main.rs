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

use custom_store::{Fjall, Redb};
use inbox_conformance::{KeyValueFixture, kill_test};
use inbox_key_value::{KeyValue, Result};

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

mod on_redb {
    inbox_conformance::laws!(super::fixture(super::Redb::open));

    #[test]
    fn kills() {
        super::kill_test(1, async |name| super::named(name, super::Redb::open));
    }
}

mod on_fjall {
    inbox_conformance::laws!(super::fixture(super::Fjall::open));

    #[test]
    fn kills() {
        super::kill_test(1, async |name| super::named(name, super::Fjall::open));
    }
}
