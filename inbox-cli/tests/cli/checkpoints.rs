//! `inbox checkpoints`, and the commands that respect checkpoints.

use std::collections::HashSet;
use std::time::Duration;

use inbox::for_consumers::CheckpointTable;
use inbox::postgres::sqlx::{AssertSqlSafe, Connection as _, PgConnection, raw_sql};
use inbox::redis::RedisInbox;
use inbox::sqlite::rusqlite::Connection;
use inbox::{Checkpoint, ConsumerGroup, MessageId};
use inbox_test_servers::{redis_url, unique_name};
use serde_json::json;

use crate::on_each_store;
use crate::store::{Store, block_on};

on_each_store! {
    checkpoints_are_listed_overridden_and_reset,
    purge_stops_waiting_for_a_released_checkpoint,
}

/// Writes a checkpoint that was complete three hours ago.
pub(crate) fn write(store: &Store, group: &str, partition: &str, is_open: bool) {
    let group = ConsumerGroup::new(group).unwrap();
    store.with_checkpoints(async |store| {
        let mut table = CheckpointTable::read(store, &group).await.unwrap();
        let mut checkpoint = Checkpoint::new("reader", partition, 296, table.now() - Duration::from_hours(3));
        checkpoint.finished.add(0..10);
        checkpoint.finished.add(100..296);
        checkpoint.is_open = is_open;
        assert!(table.write(&checkpoint).await.unwrap());
    });
}

fn forgotten(store: &Store, group: &str) -> HashSet<MessageId> {
    let group = ConsumerGroup::new(group).unwrap();
    store.with_checkpoints(async |store| {
        let table = CheckpointTable::read(store, &group).await.unwrap();
        table.forgotten().await.unwrap()
    })
}

fn execute(store: &Store, sql: &str) {
    let database = Connection::open(store.path("inbox.db")).unwrap();
    database.execute_batch(&sql.replace("EVENTS", &store.table)).unwrap();
}

fn checkpoints_are_listed_overridden_and_reset(store: &Store) {
    store.process("billing", &["a"]);
    store.process("mail", &["b"]);
    assert!(store.shell("checkpoints").success().starts_with("No checkpoints."));
    write(store, "billing", "orders/0", true);
    write(store, "mail", "\u{1b}[2J", false);
    assert_eq!(
        store.shell("checkpoints").success(),
        "GROUP    SUBSCRIPTION  PARTITION  NEXT  AGE  STATE   FINISHED\n\
         billing  reader        orders/0   296   3h   open    0-9, 100-295\n\
         mail     reader        \\u001b[2J  296   3h   closed  0-9, 100-295\n"
    );
    let listed = store.shell("checkpoints --group billing --json").json();
    let (age, complete_at) = (listed[0]["age_seconds"].as_u64(), listed[0]["complete_at"].as_str());
    assert!(age >= Some(3 * 3_600) && complete_at.is_some(), "{listed:?}");
    let expected = json!({
        "group": "billing", "subscription": "reader", "partition": "orders/0", "next": 296, "state": "open",
        "finished": [{"first": 0, "last": 9}, {"first": 100, "last": 295}], "age_seconds": age, "complete_at": complete_at,
        "unsurveyed": null,
    });
    assert_eq!(listed, [expected]);

    store
        .shell("checkpoints reset --yes")
        .fails(2, "billing, mail; choose one with --group");
    store.shell("checkpoints reset --group mail").fails(2, "needs --yes");
    store.shell("forget purged").fails(3, "name the group with --group");
    assert_eq!(store.shell("forget a --json").json()[0]["had_record"], true);

    // Now billing has no records.
    let text = store.shell("forget purged --group billing").success();
    assert!(
        text.starts_with("purged: has no record, and no checkpoint skips it"),
        "{text}"
    );
    assert_eq!(
        forgotten(store, "billing"),
        ["a", "purged"].map(|id| MessageId::new(id).unwrap()).into()
    );
    assert_eq!(store.shell("stats --group billing --json").json()[0]["done"], 0);
    assert_eq!(
        store
            .shell("checkpoints reset --group billing --yes --json --log log")
            .json(),
        [json!({"group": "billing", "result": "reset", "count": 1})]
    );
    let log = std::fs::read_to_string(store.path("log")).unwrap();
    assert!(log.contains(r#"group=billing change="reset""#), "{log}");
    assert_eq!(store.shell("checkpoints --json").json()[0]["group"], "mail");
    store
        .shell("checkpoints --group unknown")
        .fails(3, "there is no group unknown");
}

fn purge_stops_waiting_for_a_released_checkpoint(store: &Store) {
    store.process("billing", &["a"]);
    write(store, "billing", "orders/0", true);
    let delay = || store.shell("purge --older-than 1h --json").json()[0]["delay_seconds"].as_u64();
    store
        .shell("checkpoints release --older-than 2h")
        .fails(2, "needs --yes");
    let text = store.shell("checkpoints release --yes").success();
    assert!(
        text.contains("no unfinished checkpoint") && delay() >= Some(3 * 3_600),
        "{text}"
    );

    assert_eq!(
        store.shell("checkpoints release --older-than 2h --yes --json").json(),
        [json!({"group": "billing", "result": "released", "count": 1})]
    );
    assert_eq!(delay(), Some(0));
    assert!(
        store
            .shell("checkpoints")
            .success()
            .ends_with("released  0-9, 100-295\n")
    );
}

#[test]
fn unsurveyed_positions_are_listed_and_delay_a_purge() {
    let store = Store::sqlite();
    store.process("billing", &["a"]);
    let group = ConsumerGroup::new("billing").unwrap();
    store.with_checkpoints(async |store| {
        let mut table = CheckpointTable::read(store, &group).await.unwrap();
        let mut checkpoint = Checkpoint::new("reader", "orders/0", 296, table.now());
        checkpoint.is_open = false;
        checkpoint.add_unsurveyed(10..296, table.now() - Duration::from_hours(3));
        assert!(table.write(&checkpoint).await.unwrap());
    });
    let text = store.shell("checkpoints").success();
    assert!(text.ends_with("closed  none (unsurveyed: 10-295)\n"), "{text}");
    assert_eq!(
        store.shell("checkpoints --json").json()[0]["unsurveyed"],
        json!({"first": 10, "last": 295})
    );
    let purged = store.shell("purge --older-than 1h --json").json();
    assert!(purged[0]["delay_seconds"].as_u64() >= Some(3 * 3_600), "{purged:?}");
}

#[test]
fn purge_counts_back_from_the_open_checkpoints_of_each_group() {
    let store = Store::sqlite();
    for (group, is_open) in [("billing", false), ("mail", true)] {
        store.process(group, &["old"]);
        write(&store, group, "orders/0", is_open);
    }
    let make_older = "UPDATE EVENTS SET processed_at = processed_at - 3 * 3600000";
    execute(&store, make_older);
    store.process("mail", &["young"]);
    execute(&store, make_older);
    for (option, what) in [("--dry-run", "would be deleted"), ("", "deleted")] {
        let text = store.shell(&format!("purge --older-than 1h {option}")).success();
        assert_eq!(
            text.split_once('\n').unwrap().1,
            format!(
                "billing: 1 record {what}\nmail: 1 record {what}\n  \
                 A checkpoint keeps the records for 3h longer: see `inbox checkpoints --group mail`\n"
            )
        );
    }
    let purged = store.shell("purge --older-than 1h --json").json();
    assert!(purged[0]["delay_seconds"].as_u64() >= Some(3 * 3_600), "{purged:?}");
    store.shell("show young").success();
}

#[test]
fn check_reports_each_group_with_unrelated_sources() {
    let store = Store::sqlite();
    // `inbox` is also the group that the command itself uses.
    for (group, sources) in [("billing", 2), ("inbox", 2), ("mail", 1)] {
        store.process(group, &["a"]);
        let group = ConsumerGroup::new(group).unwrap();
        store.with_checkpoints(async |store| {
            let mut table = CheckpointTable::read(store, &group).await.unwrap();
            let mut notes = table.notes().unwrap();
            // They stay current, however long the test takes.
            let seen = table.now() + Duration::from_hours(1);
            notes.sources = (0..sources).map(|number| (format!("queue {number}"), seen)).collect();
            assert!(table.write_notes(&notes).await.unwrap());
        });
    }
    let text = store.shell("check --timeout 5m").success();
    for group in ["billing", "inbox"] {
        let warning = format!("warning: consumers of the group {group} read different sources (queue 0; queue 1)");
        assert_eq!(text.matches(&warning).count(), 1, "{text}");
    }
    assert!(!text.contains("mail"), "{text}");
    assert_eq!(store.shell("check --group mail --timeout 5m").success(), "healthy\n");
}

#[test]
fn damaged_checkpoints_can_be_reset() {
    let store = Store::sqlite();
    let group = ConsumerGroup::new("billing").unwrap();
    store.with_checkpoints(async |store| {
        let rows = store.read_checkpoints(&group, "").await.unwrap();
        let damage = rows.swap("state/log/damaged", Some("{}"));
        assert!(store.swap_checkpoint(&group, damage).await.unwrap());
    });
    store.shell("checkpoints --group billing").fails(1, "reset them");
    assert_eq!(
        store.shell("checkpoints reset --group billing --yes --json").json()[0]["count"],
        1
    );
}

#[test]
fn database_without_the_table_works_as_before() {
    let store = Store::sqlite();
    store.process("billing", &["a"]);
    execute(&store, "DROP TABLE EVENTS_checkpoints");
    for command in ["checkpoints", "checkpoints reset --yes"] {
        store.shell(command).fails(1, "`inbox setup`");
    }
    store.shell("stats --group unknown").fails(3, "there is no group");
    store
        .shell("forget b --group billing")
        .fails(3, "no group has processed");
    for command in ["check --timeout 5m", "purge --older-than 1d", "forget a"] {
        store.shell(command).success();
    }
}

#[test]
fn user_without_privileges_for_checkpoints_works_as_before() {
    let owner = Store::postgres();
    owner.process("billing", &["a", "b"]);
    write(&owner, "billing", "orders/0", true);
    let (role, table) = (unique_name(), &owner.table);
    let execute = |sql: String| {
        block_on(async {
            let mut connection = PgConnection::connect(&owner.url).await.unwrap();
            raw_sql(AssertSqlSafe(sql)).execute(&mut connection).await.unwrap();
        });
    };
    execute(format!(
        "CREATE ROLE {role} LOGIN; GRANT ALL ON {table}, {table}_pending TO {role}"
    ));
    let mut user = Store::new(owner.url.replacen("postgres@", &format!("{role}@"), 1));
    user.table.clone_from(table);
    for command in ["checkpoints", "checkpoints reset --yes"] {
        user.shell(command).fails(1, &format!("{table}_checkpoints"));
    }
    user.shell("stats --group unknown").fails(3, "there is no group");
    user.shell("purge --older-than 1d").success();
    user.shell("forget a").fails(0, "may still skip a replay");

    execute(format!("GRANT SELECT ON {table}_checkpoints TO {role}"));
    assert_eq!(user.shell("checkpoints --json").json().len(), 1);
    user.shell("forget a --group billing")
        .fails(1, "may still skip a replay");
}

#[test]
fn reset_leaves_its_mark_in_every_shard() {
    let mut store = Store::new(redis_url());
    store.table = format!("{{{}}}:inbox", store.table);
    block_on(async {
        let (builder, group) = (
            RedisInbox::builder().prefix(&store.table),
            ConsumerGroup::new("billing").unwrap(),
        );
        let shards = builder.connect_shards(&store.url.parse().unwrap(), 3).await.unwrap();
        store.shell("setup").success();
        for shard in shards.stores() {
            let mut table = CheckpointTable::read(shard, &group).await.unwrap();
            let mut checkpoint = Checkpoint::new("reader", "orders/0", 296, table.now());
            checkpoint.is_open = false;
            assert!(table.write(&checkpoint).await.unwrap());
        }
        let reset = store.shell("checkpoints reset --group billing --yes --json").json();
        assert_eq!(reset[0]["count"], 3);
        for shard in shards.stores() {
            let table = CheckpointTable::read(shard, &group).await.unwrap();
            assert_eq!(table.reset_at("orders/0"), Some(296));
        }
    });
}
