//! Tests of the PostgreSQL store with a synchronous standby: `cargo test --all-features --test replicated`.

#![allow(clippy::unwrap_used, reason = "tests may panic, also in their helper functions")]

mod replicated {
    mod failover;
    mod leases;
}
mod support;

mod conformance {
    use std::sync::LazyLock;

    use inbox_test_servers::ReplicatedPostgres;

    use crate::support::driver::Sqlx;
    use crate::support::fixture::{Schema, Setting};

    static SERVERS: LazyLock<ReplicatedPostgres> = LazyLock::new(ReplicatedPostgres::start);

    inbox_conformance::laws!(Schema::<Sqlx>::on(SERVERS.url(), Setting::default()).await);
}
