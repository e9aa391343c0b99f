//! The table of checkpoints on old databases and with old privileges, and the timeline.

use std::process::Command;

use inbox_core::{Checkpoints, ConsumerGroup, ErrorKind, Inbox, Purge, Result, Severity, Upkeep};
use inbox_test_servers::{PgBouncer, ReplicatedPostgres, Stop};
use inbox_test_support::eventually;

use crate::database::{Database, Server, Store, id, pool, process};

const RELEASED: &str = include_str!("../fixtures/09cf252.sql");

fn group() -> ConsumerGroup {
    "billing".try_into().unwrap()
}

/// Reads a row, and gives it another text.
async fn change(store: &Store) -> Result<bool> {
    let read = store.read_checkpoints(&group(), "").await?;
    let text = format!("{}1", read.rows.get("a").map_or("", String::as_str));
    store.swap_checkpoint(&group(), read.swap("a", Some(&text))).await
}

/// Asserts that everything but checkpoints works, and that both the error and `check` give this advice.
async fn assert_works_without(inbox: &Inbox<Store>, kind: ErrorKind, advice: &str) {
    let error = change(inbox.store()).await.unwrap_err();
    assert!(error.kind() == kind && error.to_string().contains(advice), "{error}");
    let health = inbox.store().check().await.unwrap();
    let [finding] = health.findings() else {
        panic!("{health}")
    };
    assert!(
        finding.severity == Severity::Warning && health.to_string().contains(advice),
        "{health}"
    );
    inbox.probe().await.unwrap();
    assert!(process(inbox, "a").await.unwrap().may_acknowledge());
    assert!(inbox.forget(id("a")).await.unwrap());
    inbox.purge_with(Purge::everything(), |_| ()).await.unwrap();
}

async fn assert_works(inbox: &Inbox<Store>) {
    assert!(change(inbox.store()).await.unwrap());
    assert_eq!(inbox.store().check().await.unwrap().findings(), []);
}

#[tokio::test]
async fn role_of_an_old_database_works_without_checkpoints_until_it_gets_the_table_and_privileges() {
    let database = Database::new(1).await;
    let role = &database.schema;
    create_without_checkpoints(&database).await;
    let create = format!(
        "CREATE ROLE {role} LOGIN PASSWORD '{role}'; GRANT USAGE ON SCHEMA {role} TO {role}; \
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {role} TO {role}"
    );
    database.run(&create).await;
    let options = database.options().username(role).password(role);
    let inbox = Inbox::new(Store::new(pool(options, 1).await), group()).unwrap();
    assert_works_without(&inbox, ErrorKind::Schema, "--print-sql").await;
    inbox.setup().await.unwrap();
    assert_works_without(&inbox, ErrorKind::Schema, "--print-sql").await;

    database.run(&inbox.store().setup_sql()).await;
    for privilege in ["SELECT", "INSERT, UPDATE, DELETE"] {
        inbox.setup().await.unwrap();
        assert_works_without(&inbox, ErrorKind::Denied, "grant SELECT, INSERT, UPDATE and DELETE").await;
        database
            .run(&format!("GRANT {privilege} ON inbox_checkpoints TO {role}"))
            .await;
    }
    assert_works(&inbox).await;

    database
        .run("ALTER TABLE inbox_checkpoints ENABLE ROW LEVEL SECURITY")
        .await;
    assert_works_without(&inbox, ErrorKind::Denied, "USING (true)").await;
    database
        .run("CREATE POLICY everything ON inbox_checkpoints USING (true)")
        .await;
    assert_works(&inbox).await;
}

#[tokio::test]
async fn checkpoints_stay_in_the_schema_of_their_records() {
    let (empty, old, other) = (Database::new(1).await, Database::new(1).await, Database::new(1).await);
    create_without_checkpoints(&old).await;
    other.inbox().await;
    let path = format!("{},{},{}", empty.schema, old.schema, other.schema);
    let store = Store::new(pool(old.options().options([("search_path", path)]), 1).await);
    let inbox = Inbox::new(store, group()).unwrap();
    assert_works_without(&inbox, ErrorKind::Schema, "`setup`").await;
    inbox.setup().await.unwrap();
    assert_works(&inbox).await;
    assert_eq!(old.number("SELECT count(*) FROM inbox_checkpoints").await, 1);
}

#[tokio::test]
async fn application_keeps_its_own_table_of_that_name() {
    let database = Database::new(1).await;
    database.run("CREATE TABLE inbox_checkpoints (id bigint)").await;
    assert_works_without(&database.inbox().await, ErrorKind::Schema, "setup_sql").await;
}

#[tokio::test]
async fn timeline_changes_whenever_commits_can_have_been_lost() {
    let mut server = Server::start();
    let database = Database::on(&server.url(), 1).await;
    database.application().await;
    let role = &database.schema;
    let connect =
        async |zone| Store::new(pool(database.options().username(role).options([("TimeZone", zone)]), 1).await);
    let (store, other) = (connect("UTC").await, connect("Asia/Tokyo").await);
    let group = group();
    for event in [
        "crash of a process",
        "crash of a process",
        "restart",
        "restore of a dump",
    ] {
        eventually("the server answers", async || change(&other).await.is_ok()).await;
        let before = other.read_checkpoints(&group, "").await.unwrap();
        let is_same = async || {
            store
                .read_checkpoints(&group, "")
                .await
                .map(|read| read.timeline == before.timeline)
        };
        assert!(is_same().await.unwrap());
        match event {
            "restart" => {
                server.stop(Stop::Fast);
                server.start_again();
            }
            "restore of a dump" => {
                let restore = "CREATE TABLE dump AS TABLE inbox_checkpoints; TRUNCATE inbox_checkpoints; \
                               INSERT INTO inbox_checkpoints TABLE dump";
                database.run(restore).await;
            }
            _ => {
                let process = database.number("SELECT pg_backend_pid()::bigint").await.to_string();
                assert!(
                    Command::new("kill")
                        .args(["-KILL", &process])
                        .status()
                        .unwrap()
                        .success()
                );
            }
        }
        eventually(event, async || is_same().await.is_ok_and(|is_same| !is_same)).await;
        for swap in [
            before.swap("a", Some("2")),
            before.swap("a", None),
            before.swap("b", Some("2")),
        ] {
            assert!(!store.swap_checkpoint(&group, swap).await.unwrap(), "{event}: {swap:?}");
        }
        assert_eq!(store.read_checkpoints(&group, "").await.unwrap().rows, before.rows);
    }
}

/// Not among the tests of replicated servers, so that it runs with every version of the server.
#[tokio::test]
async fn checkpoints_wait_for_no_standby_and_notice_a_failover_behind_a_pooler() {
    let mut servers = ReplicatedPostgres::start();
    let pooler = PgBouncer::before("127.0.0.1", servers.port(), 2, None);
    let connect = async |url: String| {
        let builder = Store::builder(pool(url.parse().unwrap(), 1).await);
        builder.prepared_statements(false).build().unwrap()
    };
    let (store, standby, group) = (
        connect(pooler.url()).await,
        connect(servers.standby_url()).await,
        group(),
    );
    store.setup().await.unwrap();
    let error = standby.read_checkpoints(&group, "").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");

    servers.stop_standby();
    assert!(change(&store).await.unwrap());
    let before = store.read_checkpoints(&group, "").await.unwrap();
    servers.fail_over();
    eventually("the new primary answers without the row", async || {
        store
            .read_checkpoints(&group, "")
            .await
            .is_ok_and(|after| after.rows.is_empty())
    })
    .await;
    assert!(
        !store
            .swap_checkpoint(&group, before.swap("b", Some("1")))
            .await
            .unwrap()
    );
    assert!(change(&store).await.unwrap());
}

#[tokio::test]
async fn old_messages_without_a_record_need_no_claim() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    assert!(process(&inbox, "b").await.unwrap().may_acknowledge());
    let ids = ["a", "b", "c"].map(id);
    assert_eq!(
        inbox.store().may_have_records(inbox.group(), &ids).await.unwrap(),
        [id("b")]
    );
}

/// Creates the tables of a release that had no checkpoints, and migrates only those.
async fn create_without_checkpoints(database: &Database) {
    database.run(RELEASED).await;
    database.inbox().await;
    database.run("DROP TABLE inbox_checkpoints").await;
}
