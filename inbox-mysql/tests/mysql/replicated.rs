//! Tests of the store on Galera, and with semi-synchronous replication.

#![allow(clippy::unwrap_used, reason = "tests may panic, also in their helper functions")]

mod messages;
mod place;
mod replicated {
    mod galera;
    mod node;
    mod semi_sync;
}
