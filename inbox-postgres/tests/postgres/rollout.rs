//! The migration to schema version 4, while a program of version 3 keeps running its own statements.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_core::{AfterUpdate, Inbox, Pending, PendingState, Priority, SchemaVersion, Update, Upkeep};
use inbox_test_support::OneMessage;

use crate::database::sqlx::{self, AssertSqlSafe, raw_sql};
use crate::database::{Database, Store, id};
use crate::without_keys::HOUR;

/// The statements that the old program prepares, with the types of their arguments after the group.
const PREPARED: [(&str, &str); 9] = [
    (
        "enqueue.plain.one",
        "text, text, text, text, bytea, bigint, bigint, text, uuid, uuid, bigint",
    ),
    (
        "replace.store",
        "uuid, bigint, text, text, text, text, bytea, bigint, bigint, bigint",
    ),
    (
        "take.take",
        "bigint, bigint, bigint, text[], bigint, bigint, bigint, bigint, bigint, text",
    ),
    ("take.waiting_without_keys", "bigint, bigint, bigint, bigint, bigint"),
    (
        "take.interrupted_without_keys",
        "bigint, bigint, bigint, bigint, bigint",
    ),
    ("messages.acquire", "uuid, bigint"),
    ("messages.renew", "uuid[], text[], bigint"),
    ("messages.fail", "uuid, bigint, text, bigint"),
    ("settle.one", "uuid, bigint"),
];

fn statement(name: &str) -> &'static str {
    let mut sections = include_str!("../fixtures/version-3-statements.sql").split("--: ");
    sections
        .find_map(|section| section.strip_prefix(name)?.strip_prefix('\n'))
        .unwrap()
}

/// A program of version 3. It has one connection, which keeps its prepared statements.
struct OldProgram(Database);

impl OldProgram {
    async fn start() -> Self {
        let database = Database::new(1).await;
        database.run(statement("setup.script")).await;
        database.run(statement("functions.statements")).await;
        for (name, types) in PREPARED {
            database
                .run(&format!("PREPARE \"{name}\" (text, {types}) AS {}", statement(name)))
                .await;
        }
        Self(database)
    }

    /// Returns the number of rows.
    async fn execute(&self, name: &str, arguments: &str) -> sqlx::Result<usize> {
        let execute = raw_sql(AssertSqlSafe(format!("EXECUTE \"{name}\" ('billing', {arguments})")));
        Ok(execute.fetch_all(&self.0.pool).await?.len())
    }

    async fn enqueue(&self, name: &str) {
        let arguments = format!("'{name}', '', '', '[]', '', 0, NULL, NULL, '{}', NULL, 1", id(name));
        self.execute("enqueue.plain.one", &arguments).await.unwrap();
    }

    /// Runs a statement whose first arguments are the current lease of a message.
    async fn with_lease(&self, statement: &str, name: &str, arguments: impl Fn(&str, i64) -> String) {
        let token = format!("SELECT token FROM inbox_pending WHERE message_id = '{name}'");
        let arguments = arguments(&id(name).to_string(), self.0.number(&token).await);
        assert_eq!(self.execute(statement, &arguments).await.unwrap(), 1, "{statement}");
    }

    /// The old program stops after a schema error, which includes a violated constraint. It retries after other errors.
    async fn assert_locked_out(&self, name: &str, arguments: &str) {
        let error = self.execute(name, arguments).await.unwrap_err();
        assert_eq!(error.as_database_error().unwrap().code().unwrap(), "42704", "{error}");
        assert!(error.to_string().contains("upgrade this program"), "{error}");
    }

    async fn successor(&self) -> Inbox<Store> {
        let store = Store::builder(self.0.observer().await.pool).sql_functions(true);
        Inbox::new(store.build().unwrap(), "billing").unwrap()
    }
}

#[tokio::test]
async fn old_program_does_everything_but_dequeue() {
    const GENERAL: &str = "10, 1, 0, '{}', 1000, 1, 100, NULL, NULL, NULL";
    const THREE: &str = "3, 0, 1000, NULL, NULL";
    for by_script in [false, true] {
        let old = OldProgram::start().await;
        for name in ["settled", "failed", "interrupted"] {
            old.enqueue(name).await;
        }
        assert_eq!(old.execute("take.waiting_without_keys", THREE).await.unwrap(), 3);
        let inbox = old.successor().await;
        let store = inbox.store();
        assert_eq!(store.schema_version().await.unwrap(), Some(SchemaVersion::V3));
        let file = old
            .0
            .number("SELECT pg_relation_filenode('inbox_pending')::bigint")
            .await;
        for _ in 0..2 {
            if by_script {
                old.0.run(&store.setup_sql()).await;
            } else {
                inbox.setup().await.unwrap();
            }
        }
        assert_eq!(store.schema_version().await.unwrap(), Some(SchemaVersion::CURRENT));
        assert_eq!(
            old.0
                .number("SELECT pg_relation_filenode('inbox_pending')::bigint")
                .await,
            file
        );
        assert!(store.check().await.unwrap().findings().is_empty());

        // Its health checks read the version, and its `setup` must not bring the old functions back.
        assert_eq!(old.0.number(statement("setup.version")).await, 3);
        let reinstalls = format!("SELECT ({})::int::bigint", statement("functions.is_needed"));
        assert_eq!(old.0.number(&reinstalls).await, 0);

        old.with_lease("messages.renew", "interrupted", |id, token| {
            format!("'{{{id}}}', '{{{token}}}', 0")
        })
        .await;
        old.with_lease("settle.one", "settled", |id, token| format!("'{id}', {token}"))
            .await;
        old.with_lease("messages.fail", "failed", |id, token| {
            format!("'{id}', {token}, 'no', 0")
        })
        .await;
        old.enqueue("new").await;
        for _ in 0..2 {
            let timer = format!(
                "'{}', 1, 'timer', '', '', '[]', '', NULL, 3600000000, NULL",
                id("timer")
            );
            old.execute("replace.store", &timer).await.unwrap();
            assert_eq!(
                old.execute("messages.acquire", &format!("'{}', 0", id("leased")))
                    .await
                    .unwrap(),
                1
            );
        }

        old.assert_locked_out("take.interrupted_without_keys", THREE).await;
        old.assert_locked_out("take.take", GENERAL).await;
        let [interrupted] = &store.take(inbox.group(), 10, HOUR).await.unwrap()[..] else {
            panic!()
        };
        assert_eq!(
            (interrupted.state, interrupted.message.attempt),
            (PendingState::Running, 1)
        );
        old.assert_locked_out("take.waiting_without_keys", THREE).await;
        old.assert_locked_out("take.take", GENERAL).await;

        let lease = interrupted.message.lease();
        let start = Update::new(lease, AfterUpdate::KeepLease).attempts(2);
        for update in [start, Update::release(lease).attempts(3)] {
            assert_eq!(store.update_batch(inbox.group(), &[update]).await.unwrap(), [true]);
        }
        let taken = store.take(inbox.group(), 10, HOUR).await.unwrap();
        let attempts: Vec<_> = taken
            .iter()
            .map(|one| (&*one.message.original_id, one.message.attempt))
            .collect();
        assert_eq!(attempts, [("failed", 1), ("interrupted", 3), ("new", 0)]);
    }
}

#[tokio::test]
async fn sql_functions_keep_their_calls_and_privileges() {
    const MAY_CALL: &str = "SELECT count(*) FROM pg_proc WHERE pronamespace = current_schema()::regnamespace \
                            AND proname IN ('inbox_enqueue', 'inbox_send') AND has_function_privilege";
    let old = OldProgram::start().await;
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
    const SAME: &str = "SELECT count(*) FROM pg_proc a JOIN pg_proc b USING (pronamespace, prosecdef, proconfig) \
                        WHERE pronamespace = current_schema()::regnamespace AND a.proname = b.proname || '_v1' \
                        AND a.proargtypes[3] = b.proargtypes[3]";
    const CUSTOMIZE: &str = r#"
        ALTER FUNCTION inbox_enqueue(text, text, text, text, text, jsonb, interval) SECURITY DEFINER
            SET search_path = pg_catalog, "Odd, ""name", pg_temp SET lock_timeout = '7s' SET app.note = 'it''s a=b, c';
        ALTER FUNCTION inbox_send(text, text, text, bytea, text, jsonb, interval) SET search_path = ''"#;
    let old = OldProgram::start().await;
    let (database, role) = (&old.0, &old.0.schema);
    database.run(CUSTOMIZE).await;
    old.successor().await.setup().await.unwrap();
    assert_eq!(database.number(SAME).await, 4);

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
async fn migration_waits_for_overlapping_handlers() {
    for by_script in [false, true] {
        let old = OldProgram::start().await;
        let inbox = old.successor().await;
        let mut handlers = Vec::new();
        for millis in [2_000, 2_500] {
            let mut tx = old.0.observer().await.pool.begin().await.unwrap();
            let lock = raw_sql("LOCK inbox_pending IN ROW EXCLUSIVE MODE");
            lock.execute(&mut *tx).await.unwrap();
            handlers.push((tx, millis));
        }
        // Each handler outlasts any shorter attempt, so the table is never free for a migration that only retries.
        let finish_handlers = async {
            for (tx, millis) in handlers {
                let waiting = format!(
                    "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid) \
                     WHERE relation = 'inbox_pending'::regclass AND mode = 'AccessExclusiveLock' AND NOT granted \
                     AND query_start < clock_timestamp() - interval '{millis} ms'"
                );
                while old.0.number(&waiting).await == 0 {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                tx.commit().await.unwrap();
            }
        };
        let migrate = async {
            if by_script {
                old.0.observer().await.run(&inbox.store().setup_sql()).await;
            } else {
                inbox.setup().await.unwrap();
            }
        };
        tokio::join!(migrate, finish_handlers);
        let version = inbox.store().schema_version().await.unwrap();
        assert_eq!(version, Some(SchemaVersion::CURRENT));
    }
}

#[tokio::test]
async fn migration_resumes_after_an_interruption_in_each_step() {
    // The steps add the lanes, and replace the SQL functions.
    for step in 0..2 {
        let old = OldProgram::start().await;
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
