//! The migration from schema version 3, and from the SQL functions of that version.

use std::sync::atomic::{AtomicUsize, Ordering};

use inbox_core::{Inbox, Priority, SchemaVersion, Upkeep};
use inbox_test_support::OneMessage;

use crate::database::{Database, Store, id};
use crate::without_keys::HOUR;

struct OldTables(Database);

impl OldTables {
    async fn create() -> Self {
        let database = Database::new(1).await;
        database.run(include_str!("../fixtures/version-3-setup.sql")).await;
        Self(database)
    }

    async fn enqueue(&self, name: &str) {
        let call = format!("SELECT inbox_enqueue('billing', '{}', 's', 'p')", id(name));
        self.0.run(&call).await;
    }

    async fn successor(&self) -> Inbox<Store> {
        let store = Store::builder(self.0.observer().await.pool).sql_functions(true);
        Inbox::new(store.build().unwrap(), "billing").unwrap()
    }
}

#[tokio::test]
async fn migration_rewrites_no_row_stores_the_version_and_adds_no_lockout() {
    const FILE: &str = "SELECT pg_relation_filenode('inbox_pending')::bigint";
    const VERSION: &str = "SELECT right(obj_description('inbox_pending'::regclass, 'pg_class'), 1)::bigint";
    const TRIGGERS: &str = "SELECT count(*) FROM pg_trigger WHERE tgrelid = 'inbox_pending'::regclass";
    for by_script in [false, true] {
        let old = OldTables::create().await;
        old.enqueue("before").await;
        let inbox = old.successor().await;
        let (database, store) = (&old.0, inbox.store());
        assert_eq!(store.schema_version().await.unwrap(), Some(SchemaVersion::V3));
        let file = database.number(FILE).await;
        for _ in 0..2 {
            if by_script {
                database.run(&store.setup_sql()).await;
            } else {
                inbox.setup().await.unwrap();
            }
        }
        assert_eq!(database.number(FILE).await, file);
        assert_eq!(database.number(VERSION).await, 4);
        assert_eq!(database.number(TRIGGERS).await, 0);
        assert!(store.check().await.unwrap().findings().is_empty());
        assert_eq!(store.take(inbox.group(), 10, HOUR).await.unwrap().len(), 1);
    }
}

#[tokio::test]
async fn tables_that_release_0_2_migrated_work_without_setup() {
    const AS_MIGRATED: &str = "
        COMMENT ON TABLE inbox_pending IS 'inbox-pattern schema 3';
        CREATE TRIGGER lock_out_old_consumers AFTER UPDATE OF attempts ON inbox_pending FOR EACH ROW
            WHEN (CASE WHEN OLD.state IN ('waiting', 'running') AND NEW.state = 'running'
                    AND NEW.attempts = OLD.attempts + 1 AND NEW.token > OLD.token
                THEN current_setting('inbox: upgrade this program') = '' END)
            EXECUTE FUNCTION suppress_redundant_updates_trigger()";
    let old = OldTables::create().await;
    old.enqueue("before").await;
    old.successor().await.setup().await.unwrap();
    old.0.run(AS_MIGRATED).await;
    let inbox = old.successor().await;
    inbox.probe().await.unwrap();
    assert_eq!(inbox.store().take(inbox.group(), 10, HOUR).await.unwrap().len(), 1);
}

#[tokio::test]
async fn sql_functions_keep_their_calls_and_privileges() {
    const MAY_CALL: &str = "SELECT count(*) FROM pg_proc WHERE pronamespace = current_schema()::regnamespace \
                            AND proname IN ('inbox_enqueue', 'inbox_send') AND has_function_privilege";
    let old = OldTables::create().await;
    let (database, role) = (&old.0, &old.0.schema);
    let grant = format!(
        "CREATE ROLE {role}; REVOKE ALL ON ALL FUNCTIONS IN SCHEMA {role} FROM PUBLIC;
         GRANT EXECUTE ON FUNCTION inbox_enqueue(text, text, text, text, text, jsonb, interval) TO {role};
         ALTER DEFAULT PRIVILEGES IN SCHEMA {role} GRANT EXECUTE ON FUNCTIONS TO {role};
         CREATE VIEW dependent AS SELECT inbox_send('billing', md5('view')::uuid::text, 's', 'p');
         PREPARE call (text) AS SELECT inbox_enqueue('billing', $1, 's', 'p', 'key')"
    );
    database.run(&grant).await;
    database.run(&format!("EXECUTE call ('{}')", id("before"))).await;
    let inbox = old.successor().await;
    inbox.setup().await.unwrap();

    assert_eq!(
        database.number(&format!("{MAY_CALL}('{role}', oid, 'EXECUTE')")).await,
        1
    );
    assert_eq!(
        database.number(&format!("{MAY_CALL}('public', oid, 'EXECUTE')")).await,
        0
    );
    let calls = format!(
        "EXECUTE call ('{}'); TABLE dependent; SELECT inbox_enqueue('billing', '{}', 's', 'p', priority => 'low')",
        id("after"),
        id("low")
    );
    database.run(&calls).await;
    assert_eq!(database.number("SELECT count(*) FROM inbox_pending").await, 4);
    let stored = async |name| inbox.find_pending(id(name)).await.unwrap().unwrap();
    assert_eq!(stored("after").await.ordering_key.as_deref(), Some("key"));
    assert_eq!(stored("low").await.priority(), Priority::Low);
}

#[tokio::test]
async fn sql_functions_keep_their_security_and_settings() {
    const FUNCTIONS: &str = "SELECT proname, proargtypes[3], prosecdef, proconfig FROM pg_proc \
                             WHERE pronamespace = current_schema()::regnamespace";
    const CUSTOMIZE: &str = r#"
        ALTER FUNCTION inbox_enqueue(text, text, text, text, text, jsonb, interval) SECURITY DEFINER
            SET search_path = pg_catalog, "Odd, ""name", pg_temp SET lock_timeout = '7s' SET app.note = 'it''s a=b, c';
        ALTER FUNCTION inbox_send(text, text, text, bytea, text, jsonb, interval) SET search_path = ''"#;
    let old = OldTables::create().await;
    let (database, role) = (&old.0, &old.0.schema);
    database.run(CUSTOMIZE).await;
    database.run(&format!("CREATE TABLE before AS {FUNCTIONS}")).await;
    old.successor().await.setup().await.unwrap();
    let same = format!("SELECT count(*) FROM ({FUNCTIONS} INTERSECT TABLE before) AS same");
    assert_eq!(database.number(&same).await, 5);

    // The role has no privileges on the tables.
    let call = format!(
        "CREATE ROLE {role}; GRANT USAGE ON SCHEMA {role} TO {role}; SET ROLE {role};
         SELECT inbox_enqueue('billing', '{}', 's', 'p', priority => 'low'); RESET ROLE",
        id("definer")
    );
    database.run(&call).await;
    assert_eq!(database.number("SELECT count(*) FROM inbox_pending").await, 1);
}

#[tokio::test]
async fn migration_resumes_after_an_interruption_in_each_step() {
    // The steps add the lanes, and replace the SQL functions.
    for step in 0..2 {
        let old = OldTables::create().await;
        old.enqueue("before").await;
        let inbox = old.successor().await;
        let (steps, reached) = (AtomicUsize::new(0), tokio::sync::Notify::new());
        let progress = |_| {
            if steps.fetch_add(1, Ordering::Relaxed) == step {
                reached.notify_one();
            }
        };
        tokio::select! {
            biased;
            () = reached.notified() => {}
            ended = inbox.store().setup_with_progress(&progress) => panic!("{step}: {ended:?}"),
        }
        old.enqueue("between").await;

        inbox.setup().await.unwrap();
        assert!(inbox.store().check().await.unwrap().findings().is_empty());
        let call = format!(
            "SELECT inbox_enqueue('billing', '{}', 's', 'p', priority => 'low')",
            id("after")
        );
        old.0.run(&call).await;
        assert_eq!(inbox.count_pending().await.unwrap().waiting, 3);
        assert_eq!(inbox.store().take(inbox.group(), 10, HOUR).await.unwrap().len(), 2);
    }
}

#[tokio::test]
async fn migration_drops_the_indexes_that_no_statement_uses() {
    const INDEXES: &str = "SELECT count(*) FROM pg_index WHERE indrelid = 'inbox_pending'::regclass";
    let (new, migrated) = (Database::new(1).await, Database::new(1).await);
    migrated.run(include_str!("../fixtures/d99447e.sql")).await;
    migrated.run("ALTER INDEX inbox_events_ready RENAME TO renamed").await;
    for database in [&new, &migrated] {
        database.inbox().await;
    }
    assert_eq!(migrated.number(INDEXES).await, new.number(INDEXES).await);
}
