//! The health check, which reports settings and tables that can cause lost or repeated effects.

use std::time::Duration;

use inbox_core::store::internal::{Consequence, answered, require_rolled_back};
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, ErrorKind, Health, Result};

use super::probe;
use super::server_info::ServerInfo;
use crate::claim::MAX_BATCH;
use crate::connection::server::{Features, Variables};
use crate::error;
use crate::store::{MySqlInbox, durability};
use crate::transaction::{MySqlTx, WitnessList, unfinished};

/// The shortest semi-synchronous timeout that `check` accepts without a warning: one day. After the timeout, the
/// primary commits without a replica, so it should leave enough time to repair one.
const MIN_REPLICA_TIMEOUT_MS: u64 = 86_400_000;

/// The maximum number of witnesses (marker rows left behind by a handler's own `COMMIT`) that `check` reads.
const CHECKED_WITNESSES: u32 = 1_000;

/// The maximum number of message ids that `check` lists per group.
const NAMED_MESSAGES: usize = 10;

/// Runs the health check. All probes share one transaction to save round trips, which works because a rejected
/// statement does not abort a MySQL transaction.
pub(super) async fn check(store: &MySqlInbox) -> Result<Health> {
    let mut health = Health::new();
    let mut tx = store.sessions.begin_internal().await?;
    let info = ServerInfo::read(&mut tx, &store.sessions.schema).await?;
    check_server(&mut health, store, &info, tx.session.features);
    let result = run_probes(store, tx, &info, &mut health).await;
    report_probe(result, Consequence::NoClaims, &mut health)?;
    Ok(health)
}

/// Fails if messages cannot be claimed, and adds other problems to `health`.
async fn run_probes(store: &MySqlInbox, mut tx: MySqlTx, info: &ServerInfo, health: &mut Health) -> Result<()> {
    if let Some(version) = info.version {
        version.require_current()?;
    }
    report_unfinished(store, &mut tx, health).await?;
    let record = probe::probe_claims(store, &mut tx, &info.non_innodb_tables).await?;
    let queue = probe::probe_queue(store, &mut tx, info.view.as_deref()).await;
    if report_probe(queue, Consequence::NoQueue, health)? {
        report_probe(probe::probe_upkeep(store, &mut tx).await, Consequence::NoUpkeep, health)?;
    }
    let checkpoints = probe::probe_checkpoints(&mut tx, &store.sessions.schema).await;
    report_probe(checkpoints, Consequence::NoCheckpoints, health)?;
    tx.roll_back().await?;
    require_rolled_back(store, &record).await
}

fn report_probe(result: Result<()>, consequence: Consequence, health: &mut Health) -> Result<bool> {
    match result {
        Err(error) if error.kind() == ErrorKind::Conflict => Err(error),
        result => consequence.unless(answered(result, error::is_from_server), health),
    }
}

fn check_server(health: &mut Health, store: &MySqlInbox, info: &ServerInfo, features: Features) {
    let ServerInfo { settings, status, .. } = info;
    durability::report(settings, store.accepted_risks, health);
    check_buffer_pool(health, settings, info.size_of_records);
    if settings.is_on("wsrep_on") {
        check_galera(health, settings, status);
    } else if !settings.get("group_replication_group_name").is_empty() {
        health.warning(
            "the server uses Group Replication, with which the inbox is not tested",
            "use a single primary, and set group_replication_consistency to BEFORE_ON_PRIMARY_FAILOVER",
        );
    } else if let Some(prefix) = settings.semi_sync() {
        check_semi_sync(health, prefix, settings, status);
    } else if info.has_replicas || status.number("slaves_connected") > 0 {
        health.warning(
            "commits do not wait for the server's replicas: a failover can lose the effects of acknowledged messages",
            "use semi-synchronous replication if a replica can become the primary",
        );
    }
    if !features.has_named_locks {
        health.warning(
            "the server rejects GET_LOCK, so the statement of a cancelled handler keeps its messages locked",
            "limit the duration of statements on the server",
        );
    }
    if !features.uses_xa {
        check_early_commits(health, store);
    }
    if let Ok(limit @ ..=MAX_BATCH) = settings.get("sql_select_limit").parse() {
        health.fault(
            format!("sql_select_limit is {limit}, which hides rows from the store"),
            "set it to DEFAULT for the store's connections",
        );
    }
    if !info.non_innodb_tables.is_empty() {
        health.warning(
            format!(
                "changes to these tables are not rolled back when a handler fails: {}",
                info.non_innodb_tables.join(", ")
            ),
            "run ALTER TABLE .. ENGINE = InnoDB on those that handlers write to",
        );
    }
}

fn check_early_commits(health: &mut Health, store: &MySqlInbox) {
    if store.sessions.database().is_ok_and(|database| !database.has_answers) {
        let table = &store.sessions.schema.table;
        health.warning(
            format!(
                "{table} has no column for stored answers: a crash after a handler's own COMMIT loses the rest of its \
                 batch"
            ),
            format!("run ALTER TABLE {table} ADD COLUMN answer MEDIUMBLOB, and restart the consumers"),
        );
    }
    health.note(
        "this server cannot reject a handler's own COMMIT or ROLLBACK, so messages interrupted by either statement \
         can become dead letters; if a handler commits after a rollback, and then dies or fails with a deadlock or a \
         missing savepoint, this goes undetected, and those effects happen again",
    );
}

/// Warns if the records table does not fit in the InnoDB buffer pool. Ids are random, so claims touch all of the
/// table's pages evenly.
fn check_buffer_pool(health: &mut Health, settings: &Variables, size_of_records: u64) {
    let pool = settings.number("innodb_buffer_pool_size");
    if (1..size_of_records).contains(&pool) {
        health.warning(
            format!(
                "the records take {} MiB, but innodb_buffer_pool_size is only {} MiB: claims are slow, because they \
                 read from the disk",
                size_of_records >> 20,
                pool >> 20
            ),
            "raise innodb_buffer_pool_size, or keep records for a shorter time",
        );
    }
}

fn check_galera(health: &mut Health, settings: &Variables, status: &Variables) {
    if !settings.is_on("wsrep_auto_increment_control") {
        health.warning(
            "wsrep_auto_increment_control is off: pending messages on different Galera nodes conflict",
            "turn it on, or write to one node only",
        );
    }
    let nodes = status.number("wsrep_cluster_size");
    if nodes < 3 {
        health.warning(
            format!("the size of the Galera cluster is {nodes}: it stops if a node fails"),
            "run at least three nodes",
        );
    }
}

/// Checks the semi-synchronous replication settings. Problems are only warnings, because the server still works and a
/// readiness probe should not stop every consumer over them.
fn check_semi_sync(health: &mut Health, prefix: &str, settings: &Variables, status: &Variables) {
    const RISK: &str = "a failover can lose the effects of acknowledged messages";
    if !status.is_on(&format!("{prefix}_status")) {
        health.warning(
            format!("semi-synchronous replication has stopped waiting for replicas: {RISK}"),
            "reconnect a replica",
        );
    } else if status.number(&format!("{prefix}_clients")) == 0 {
        health.warning(
            "no semi-synchronous replica is connected, so commits wait",
            "reconnect a replica",
        );
    }
    let timeout = settings.number(&format!("{prefix}_timeout"));
    if timeout < MIN_REPLICA_TIMEOUT_MS {
        health.warning(
            format!("commits succeed without a replica after {timeout} ms: {RISK}"),
            format!("set {prefix}_timeout to 4294967295"),
        );
    }
    for name in [format!("{prefix}_wait_no_slave"), format!("{prefix}_wait_no_replica")] {
        if settings.get(&name) == "OFF" {
            health.warning(
                format!("commits succeed while no replica is connected: {RISK}"),
                format!("set {name} to ON"),
            );
        }
    }
    if settings.get(&format!("{prefix}_wait_point")) != "AFTER_SYNC" {
        health.warning(
            "effects are visible before a replica has them, so they can disappear in a failover and happen again",
            format!("set {prefix}_wait_point to AFTER_SYNC"),
        );
    }
}

/// Reports messages that a handler's own `COMMIT` recorded as processed, although their effects may be incomplete.
/// These are only warnings, because other messages can still be processed.
async fn report_unfinished(store: &MySqlInbox, tx: &mut MySqlTx, health: &mut Health) -> Result<()> {
    let sql = &store.claims.sql.witnesses;
    let all = sql.oldest(Duration::ZERO, CHECKED_WITNESSES);
    let witnesses = unfinished::read(&mut tx.conn, sql, vec![all]).await?;

    let without_list = witnesses.iter().filter(|witness| witness.list.is_none()).count();
    if without_list > 0 {
        health.warning(
            format!(
                "handlers have committed {without_list} transactions early; these were never completed, and their \
                 messages are unknown: some may have a record but no effects"
            ),
            format!(
                "look up the times in the group {} of {}, and check the effects of the records just before them",
                ConsumerGroup::internal(),
                store.sessions.schema.table
            ),
        );
    }
    let mut lists: Vec<WitnessList> = witnesses.into_iter().filter_map(|witness| witness.list).collect();
    lists.retain(|list| !list.ids.is_empty());
    lists.sort_by(|a, b| a.group.cmp(&b.group));
    for lists in lists.chunk_by(|a, b| a.group == b.group) {
        let ids = || lists.iter().flat_map(|list| &list.ids);
        let named: Vec<String> = ids().take(NAMED_MESSAGES).map(Uuid::to_string).collect();
        health.warning(
            format!(
                "a handler of the group {} has committed the records of unfinished messages ({}), such as {}",
                lists[0].group,
                ids().count(),
                named.join(", ")
            ),
            "each message becomes a dead letter when it is redelivered to a consumer; otherwise, check its effects, \
             and forget the message to process it again",
        );
    }
    Ok(())
}
