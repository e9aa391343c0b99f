//! Runs the conformance suite.

inbox_conformance::laws!(strict: crate::fixture::SqliteFixture::new());
