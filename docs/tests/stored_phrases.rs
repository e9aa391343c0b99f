//! Pins a phrase that is spelled out away from its reader.
//!
//! The migration from schema version 1 writes no notes, so its error text alone says that a retry is unsafe. Rewording it
//! could let an operator repeat an effect.

#![cfg(test)]

use inbox_test_support::source::{library_files, quoted};

const PHRASE: &str = "do not retry, because a later delivery was processed";

const READER: &str = "inbox-core/src/store/types/notes/old_errors.rs";
const WRITERS: [&str; 2] = ["inbox-postgres/src/", "inbox-sqlite/src/"];

#[test]
fn migrated_errors_keep_the_phrase_that_classifies_them() {
    let files = library_files();
    for folder in WRITERS.into_iter().chain([READER]) {
        let files = files.iter().filter(|(path, _)| path.starts_with(folder));
        // A unit test that repeats the phrase does not count.
        let mut strings = files.flat_map(|(_, code)| quoted(code.split("#[cfg(test)]\nmod tests {").next().unwrap()));
        assert!(
            strings.any(|text| text.contains(PHRASE)),
            "{folder} must keep {PHRASE:?}"
        );
    }
}
