//! Tests the example programs as users run them, a procedure of the guide, and the packages.
//!
//! The programs in `separate` need other features or servers, and `support` is the library that all share.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod billing;
#[cfg(all(
    feature = "kafka",
    feature = "nats",
    feature = "rabbitmq",
    feature = "postgres",
    feature = "redis"
))]
mod brokers;
#[cfg(all(feature = "mysql", feature = "postgres", feature = "redis", target_os = "linux"))]
mod clocks;
#[cfg(all(feature = "http", feature = "postgres", feature = "service"))]
mod exports;
mod failure_handlers;
mod fairness;
mod full_disk;
#[cfg(feature = "nats")]
mod jetstream;
mod jobs;
#[cfg(unix)]
mod leases;
#[cfg(feature = "metrics")]
mod metrics;
#[cfg(feature = "postgres")]
mod migrating;
#[cfg(feature = "http")]
mod orders_api;
#[cfg(all(feature = "mysql", feature = "postgres", target_os = "linux"))]
mod own_faults;
mod packages;
mod payments;
#[cfg(feature = "nats")]
mod publish;
#[cfg(feature = "metrics")]
mod reused_ids;
#[cfg(all(feature = "nats", feature = "redis"))]
mod shards;
#[cfg(feature = "json")]
mod signatures;
mod single_files;
#[cfg(feature = "nats")]
mod sources;
#[cfg(all(feature = "nats", feature = "postgres", feature = "rabbitmq"))]
mod status;
mod time;
mod timers;
#[cfg(all(feature = "nats", feature = "postgres"))]
mod two_primaries;
mod until_drained;

#[cfg(all(
    feature = "kafka",
    feature = "nats",
    feature = "rabbitmq",
    feature = "postgres",
    feature = "redis"
))]
mod on_each_broker {
    crate::brokers::tests!(
        jetstream,
        on_jetstream,
        checkpoints::a_restore_loses_nothing_and_a_replay_repeats_nothing,
        checkpoints::a_restore_without_the_checkpoints_is_noticed_and_a_rewind_repairs_it
    );
    crate::brokers::tests!(rabbitmq, on_rabbitmq);
}
