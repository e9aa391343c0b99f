//! Tests of the store on Galera, and with semi-synchronous replication.

#![allow(clippy::unwrap_used, reason = "tests may panic, also in their helper functions")]

mod galera;
#[path = "../mysql/messages.rs"]
mod messages;
mod node;
#[path = "../mysql/place.rs"]
mod place;
mod semi_sync;
