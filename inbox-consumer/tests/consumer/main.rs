//! Tests of the consumer with an in-memory store and broker, and a paused clock.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod acks;
mod advice;
mod age;
mod batches;
mod blocked_keys;
mod brokers;
mod canceled_jobs;
mod changed_keys;
mod chaos;
mod clock_steps;
#[cfg(feature = "json")]
mod closures;
mod cloud_events;
mod contention;
mod delays;
mod destinations;
mod differing_duplicates;
mod differing_subjects;
mod differing_types;
mod early_ends;
mod enqueued;
mod failure_handlers;
mod failures;
mod fairness;
#[cfg(feature = "json")]
mod field_ids;
mod fields;
mod fleets;
mod floods;
mod full_disk;
mod growth;
mod handoff_logs;
mod head_start;
mod id_changes;
mod idle_caps;
mod ids;
mod inheritance;
mod kills;
mod lanes;
mod late_id_limits;
mod late_ids;
mod leases;
mod lifecycle_logs;
mod locks;
mod logs;
mod messages;
#[cfg(feature = "metrics")]
mod metrics;
mod missing_destinations;
mod order;
mod ordered_ids;
mod outages;
mod outbox;
mod own_faults;
mod own_messages;
mod panics;
mod pause;
#[cfg(feature = "json")]
mod payloads;
mod progress;
mod rate_limits;
mod read_ahead;
#[path = "../../../tests/released/data/recipes.rs"]
mod recipes;
mod requests;
mod retention;
mod reused_ids;
mod reused_ids_and_purges;
mod route_policies;
#[cfg(feature = "json")]
mod routes;
mod schedules;
#[cfg(feature = "service")]
mod service;
mod shards;
mod shutdown;
#[cfg(all(unix, feature = "service"))]
mod signals;
mod size_limits;
mod slow_retries;
mod sources;
mod stale_headers;
mod start;
mod status;
mod steps;
mod store;
mod suspects;
mod takes;
mod tenants;
mod test_kit;
mod timers;
mod troubles;
mod typed;
mod unknown_types;
mod until_drained;
mod upgrade_recipes;
mod waits;
mod workers;
mod wrapped_errors;
mod wrappers;
