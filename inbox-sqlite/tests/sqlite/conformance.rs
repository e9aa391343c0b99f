//! Runs the conformance suite.

inbox_conformance::laws!(crate::fixture::SqliteFixture::new());
