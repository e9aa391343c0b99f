//! A tutorial: how to write a store for your own database, with [redb] as the example.
//!
//! The modules are the steps of the guide's page "Writing a store". Read them in order. Each one explains the rules for
//! stores, how this store follows them, and what to watch out for with other databases.
//!
//! | module | what users gain |
//! | --- | --- |
//! | `step1_required` | each message has its effects once |
//! | `step2_pending` | retries, dead letters, leases, ordering keys and the outbox |
//! | `step3_checkpoints` | consumers notice a restore, and operators can pause a group |
//! | `step4_operators` | numbers, searches and repairs |
//! | `step5_speed` | fewer commits per message |
//!
//! A trait has only one `impl`, so earlier steps have a few lines that call later ones. A comment such as `// Step 4`
//! marks them. Leave them out until you get there: your store works after each step.
//!
//! redb is an embedded database in a single file, which only one process can open. It allows **one writer** at a time:
//! [`redb::Database::begin_write`] blocks its thread until the previous writer has finished. Readers see the last commit,
//! and never wait.

#![allow(clippy::result_large_err, reason = "redb's errors are large")]

mod step1_required;
mod step2_pending;
mod step3_checkpoints;
mod step4_operators;
mod step5_speed;

pub use step1_required::{RedbInbox, RedbTx};
