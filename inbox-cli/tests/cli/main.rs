//! Tests the program `inbox` as people on call use it.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod audit;
mod bulk;
mod checkpoints;
mod commands;
mod erasure;
mod errors;
mod exec;
mod frozen;
mod input;
mod job_names;
mod jobs;
mod options;
mod ordered_ids;
mod overdue;
mod page;
mod pause;
mod questions;
mod repair;
mod risks;
mod scheduled;
mod search;
mod store;
mod subjects;
mod suggestions;
mod terminal;
mod timers;
mod tls;
mod upgrade;
mod urls;

/// Makes each function a test that runs on a store of each kind. The stores take turns with waiting, so they run at the
/// same time.
macro_rules! on_each_store {
    ($($test:ident),+ $(,)?) => {
        mod on_each_store {
            $(
                #[test]
                fn $test() {
                    crate::store::Store::each(super::$test);
                }
            )+
        }
    };
}
pub(crate) use on_each_store;
