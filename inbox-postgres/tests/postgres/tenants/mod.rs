//! Messages in a batch share the transaction's role and settings. These tests run the guide's recipe for that, under
//! row-level security.

mod recipe;

use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Routes};
use inbox_core::{BoxError, Headers, Inbox, Message, NewMessage};
use inbox_postgres::{PostgresTx, sqlx};
use inbox_test_support::eventually;

use crate::consumer::{dead_letters, run_during};
use crate::database::{Database, Pool, Store};
use crate::support::fixture::url_of;

const BATCH: i64 = 100;
const MESSAGES: i64 = 200;
const ADMIN_MESSAGES: i64 = 50;

/// The owner of each message, by its number modulo 4. The empty name stands for an admin message.
const TENANTS: [&str; 4] = ["a", "b", "c", ""];

/// Roles belong to the whole server, so another test may be creating them too.
const ROLES: &str = "
    DO $$ BEGIN
        CREATE ROLE billing_tenant;
        CREATE ROLE billing LOGIN PASSWORD 'billing' IN ROLE billing_tenant;
    EXCEPTION WHEN duplicate_object OR unique_violation THEN NULL;
    END $$;
    GRANT CREATE ON SCHEMA public TO billing;
    DO $$ BEGIN EXECUTE format('GRANT CREATE ON DATABASE %I TO billing', current_database()); END $$";

/// Each message updates the account with its number, and adds a note to the first schema in the `search_path`. The
/// `billing` role owns the tables, so the policy does not apply to that role.
const TABLES: &str = "
    CREATE TABLE accounts AS
        SELECT id::bigint, (ARRAY['a', 'b', 'c', ''])[id % 4 + 1] AS owner, 0 AS updates
        FROM generate_series(0, 199) id;
    ALTER TABLE accounts ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own_rows ON accounts TO billing_tenant USING (owner = current_setting('app.tenant'));
    CREATE TABLE notes (
        id bigint, role text DEFAULT current_user, tenant text DEFAULT current_setting('app.tenant', true),
        transaction bigint DEFAULT txid_current()
    );
    CREATE SCHEMA tenant_a CREATE TABLE notes () INHERITS (public.notes);
    CREATE SCHEMA tenant_b CREATE TABLE notes () INHERITS (public.notes);
    CREATE SCHEMA tenant_c CREATE TABLE notes () INHERITS (public.notes);
    GRANT USAGE ON SCHEMA tenant_a, tenant_b, tenant_c TO billing_tenant;
    GRANT INSERT ON tenant_a.notes, tenant_b.notes, tenant_c.notes TO billing_tenant;
    GRANT SELECT, UPDATE ON accounts TO billing_tenant;
    GRANT SELECT, INSERT, UPDATE, DELETE ON inbox_events, inbox_pending TO billing_tenant";

/// Counts the notes that were written with the role, the tenant and the schema of their message.
const NOTES_IN_PLACE: &str = "
    SELECT count(*) FROM notes JOIN accounts USING (id) JOIN pg_class ON pg_class.oid = notes.tableoid
    WHERE (role, tenant, relnamespace::regnamespace::text) = (
        CASE owner WHEN '' THEN 'billing' ELSE 'billing_tenant' END, owner,
        CASE owner WHEN '' THEN 'public' ELSE 'tenant_' || owner END)";

const LARGEST_BATCH: &str = "SELECT count(*) FROM notes GROUP BY transaction ORDER BY 1 DESC LIMIT 1";

/// A service that logs in as `billing`, with its own database.
struct Service {
    database: Database,
    inbox: Inbox<Store>,
    broker: MemoryBroker,
}

type Mails = Inbox<Store>;

impl Service {
    async fn with_backlog() -> Self {
        let (operator, url) = Database::isolated(1).await;
        operator.run(ROLES).await;
        let database = Database {
            schema: "public".into(),
            pool: Pool::connect(&url_of("billing", &url)).await.unwrap(),
        };
        let inbox = database.inbox().await;
        database.run(TABLES).await;
        let broker = MemoryBroker::with_ack_deadline(Duration::from_hours(1));
        let service = Self {
            database,
            inbox,
            broker,
        };
        for (number, tenant) in (0..MESSAGES).zip(TENANTS.into_iter().cycle()) {
            match tenant {
                "" => service.publish("admin.adjust", number, None),
                tenant => service.publish("orders.placed", number, Some(tenant)),
            }
        }
        service
    }

    fn publish(&self, subject: &str, number: i64, tenant: Option<&str>) {
        let id = number.to_string();
        let headers = [("Message-Id", &*id)].into_iter();
        let headers: Headers = headers.chain(tenant.map(|tenant| ("Tenant", tenant))).collect();
        self.broker.publish_with_headers(subject, headers, id);
    }

    fn routes(&self) -> Routes<PostgresTx, Mails> {
        Routes::new(self.inbox.for_group("mails").unwrap())
    }

    async fn drain(&self, routes: Routes<PostgresTx, Mails>) {
        let consumer = Consumer::new(self.broker.clone(), self.inbox.clone()).batch(BATCH.try_into().unwrap());
        let consumer = consumer.attempts(2).backoff(Duration::ZERO, Duration::ZERO);
        let left = "SELECT count(*) FROM inbox_pending WHERE consumer_group = 'billing' AND state <> 'dead'";
        let is_done = async || self.broker.unacknowledged() == 0 && self.database.number(left).await == 0;
        run_during(consumer.run_parallel(routes), eventually("the work is done", is_done)).await;
    }

    async fn assert_every_effect_is_in_place(&self) {
        for count in [
            "SELECT count(*) FROM accounts WHERE updates = 1",
            "SELECT count(*) FROM notes",
            NOTES_IN_PLACE,
            "SELECT count(*) FROM inbox_pending WHERE consumer_group = 'mails'",
        ] {
            assert_eq!(self.database.number(count).await, MESSAGES, "{count}");
        }
    }
}

/// Also enqueues a job, so that the store's own statements run with the message's role and `search_path`.
async fn write(tx: &mut PostgresTx, number: String, mails: &Mails, _: &Message) -> Result<(), BoxError> {
    for sql in [
        "UPDATE accounts SET updates = updates + 1 WHERE id = $1",
        "INSERT INTO notes (id) VALUES ($1)",
    ] {
        sqlx::query(sql).bind(number.parse::<i64>()?).execute(&mut **tx).await?;
    }
    mails.enqueue(tx, NewMessage::new(number, "")?).await?;
    Ok(())
}

#[tokio::test]
async fn recipe_gives_every_message_of_a_batch_its_role_tenant_and_schema() {
    let service = Service::with_backlog().await;
    let routes = service.routes().on("orders.placed", write).on("admin.adjust", write);
    service.drain(routes.around(recipe::set_scope)).await;

    assert_eq!(service.database.number(LARGEST_BATCH).await, BATCH);
    assert_eq!(dead_letters(&service.inbox).await, [""; 0]);
    service.assert_every_effect_is_in_place().await;
}

/// After a failure, the store parks, dequeues and dead-letters messages on the connections that the handlers used.
#[tokio::test]
async fn recipe_survives_retries_and_rejects_messages_without_a_known_tenant() {
    async fn fail_some(tx: &mut PostgresTx, number: String, mails: &Mails, message: &Message) -> Result<(), BoxError> {
        let fails = message.attempt == 1 && number.parse::<i64>()? % 25 == 0;
        write(tx, number, mails, message).await?;
        if fails { Err("test failure".into()) } else { Ok(()) }
    }

    let service = Service::with_backlog().await;
    service.publish("orders.placed", MESSAGES + 1, None);
    service.publish("orders.placed", MESSAGES + 2, Some("unknown"));
    let routes = service.routes().on(">", fail_some);
    service.drain(routes.around(recipe::set_scope)).await;

    let mut dead = dead_letters(&service.inbox).await;
    dead.sort();
    assert_eq!(dead, ["201", "202"]);
    service.assert_every_effect_is_in_place().await;
}

#[tokio::test]
async fn without_the_recipe_admin_messages_run_as_the_previous_tenant() {
    async fn as_tenant(tx: &mut PostgresTx, number: String, mails: &Mails, message: &Message) -> Result<(), BoxError> {
        let tenant = message.headers.get("Tenant").ok_or("no tenant")?;
        let set = format!(
            "SET LOCAL ROLE billing_tenant; SET LOCAL app.tenant = '{tenant}'; \
             SET LOCAL search_path = tenant_{tenant}, public"
        );
        sqlx::query(sqlx::AssertSqlSafe(format!("DO $$ BEGIN {set}; END $$")))
            .execute(&mut **tx)
            .await?;
        write(tx, number, mails, message).await
    }

    let service = Service::with_backlog().await;
    let routes = service.routes().on("orders.placed", as_tenant);
    service.drain(routes.on("admin.adjust", write)).await;

    assert_eq!(dead_letters(&service.inbox).await, [""; 0]);
    for (count, expected) in [
        (LARGEST_BATCH, BATCH),
        ("SELECT count(*) FROM notes", MESSAGES),
        ("SELECT count(*) FROM accounts WHERE updates = 0", ADMIN_MESSAGES),
        ("SELECT sum(updates) FROM accounts WHERE owner = ''", 0),
        ("SELECT count(*) FROM tenant_c.notes WHERE id % 4 = 3", ADMIN_MESSAGES),
    ] {
        assert_eq!(service.database.number(count).await, expected, "{count}");
    }
}

#[test]
fn guide_shows_the_tested_recipe() {
    let (_, recipe) = include_str!("recipe.rs").split_once("pub(super) ").unwrap();
    assert!(include_str!("../../../../docs/src/stores/postgres-tenants.md").contains(recipe));
}
