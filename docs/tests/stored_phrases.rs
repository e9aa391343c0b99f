//! Pins the marker phrases that are spelled out away from their constants.
//!
//! These phrases are stored in a message's error text. We search for them to decide whether a retry is safe, and
//! their writers do not always add another marker, so rewording one could let an operator repeat an effect.

#![cfg(test)]

use inbox_test_support::source::{library_files, quoted};

const MARKERS: &str = "inbox-core/src/error/markers.rs";
const STORED_TEXTS: &str = "inbox-consumer/src/stored_texts/";
const LATER_DELIVERY: &str = "do not retry, because a later delivery was processed";

/// The code that writes a phrase, the code that searches for it, and the phrase.
const PHRASES: [(&str, &str, &str); 6] = [
    (
        "inbox-mysql/src/",
        MARKERS,
        "only some of the handler's changes may be stored",
    ),
    (
        "inbox-postgres/src/",
        MARKERS,
        "the handler ended the transaction with its own COMMIT",
    ),
    ("inbox-postgres/src/", MARKERS, LATER_DELIVERY),
    (
        "inbox-sqlite/src/",
        MARKERS,
        "the transaction has already ended, because the handler ran COMMIT",
    ),
    ("inbox-sqlite/src/", MARKERS, LATER_DELIVERY),
    (
        "inbox-rabbitmq/src/",
        STORED_TEXTS,
        "nothing links this message to a copy",
    ),
];

#[test]
fn stored_errors_keep_the_phrases_that_classify_them() {
    let files = library_files();
    for (writer, reader, phrase) in PHRASES {
        for folder in [writer, reader] {
            let files = files.iter().filter(|(path, _)| path.starts_with(folder));
            // A unit test that repeats the phrase does not count.
            let mut strings =
                files.flat_map(|(_, code)| quoted(code.split("#[cfg(test)]\nmod tests {").next().unwrap()));
            assert!(
                strings.any(|text| text.contains(phrase)),
                "{folder} must keep {phrase:?}"
            );
        }
    }
}
