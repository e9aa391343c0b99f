//! Works with other frameworks as the guide says: on real brokers, and with the code of its pages.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod brokers;
mod captures;
mod cases;
mod mistakes;
mod offsets;
mod readers;
mod recipes;
mod replay;

use inbox_test_support::Wait;

const PAGE: &str = include_str!("../../../../docs/src/producers.md");
const WAIT: Wait = Wait::seconds(300).every_millis(50);

#[test]
fn the_tested_code_is_that_of_the_guide() {
    for (page, code) in [
        (PAGE, include_str!("guide/envelopes.rs")),
        (PAGE, include_str!("guide/debezium.rs")),
        (PAGE, include_str!("guide/outbox.rs")),
        (
            include_str!("../../../../docs/src/payloads.md"),
            include_str!("guide/confluent.rs"),
        ),
        (
            include_str!("../../../../docs/src/migrating.md"),
            include_str!("guide/offsets.rs"),
        ),
    ] {
        assert!(page.contains(&format!("```rust\n{code}```")), "{code}");
    }
}
