//! The laws on SQLite, for plain `cargo test`. `inbox-sqlite` is no default member of the workspace, because its other tests
//! need features that would add crates to the example `first`.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

#[allow(dead_code, reason = "the tests in that folder use the rest")]
#[path = "../../../inbox-sqlite/tests/sqlite/database.rs"]
mod database;
#[path = "../../../inbox-sqlite/tests/sqlite/fixture.rs"]
mod fixture;

use database::Database;

inbox_conformance::laws!(crate::fixture::SqliteFixture::new());
