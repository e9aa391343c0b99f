//! A commit that also begins the next transaction. On a busy machine, a chain can be too old at any commit, so these
//! tests try until they get one.

use std::time::Duration;

use inbox_consumer::Consumer;
use inbox_core::{EarlyEnd, ErrorKind, Inbox, Message, Result, Transactions};
use inbox_test_servers::{PgBouncer, Proxy, postgres_url, unique_name};
use inbox_test_support::{Wait, eventually};
use sqlx::raw_sql;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::consumer::{broker, finished, run_during};
use crate::database::{Builder, Database, Options, PostgresTx, Server, Store, id, pool, proxy, write_effect};

const IDLE_LIMIT: Duration = Duration::from_mins(2);
const CHAIN: &str = "COMMIT; BEGIN";
const MESSAGES: i64 = 60;

fn inbox(builder: Builder) -> Inbox<Store> {
    Inbox::new(builder.build().unwrap(), "billing").unwrap()
}

async fn chaining(options: Options, connections: u32) -> Builder {
    Store::builder(pool(options, connections).await).chained_transactions(true)
}

async fn behind_proxy(connections: u32) -> (Database, Proxy, Inbox<Store>) {
    let database = Database::new(1).await;
    database.inbox().await;
    let (proxy, options) = proxy(&database);
    let inbox = inbox(chaining(options, connections).await);
    proxy.requests();
    (database, proxy, inbox)
}

fn has_seen_chain(proxy: &Proxy) -> bool {
    String::from_utf8_lossy(&proxy.requests().concat()).contains(CHAIN)
}

async fn begin(inbox: &Inbox<Store>) -> PostgresTx {
    inbox.store().begin_limited(IDLE_LIMIT, None).await.unwrap().0
}

/// Processes a new message, whose handler ends with `last_statement` and ignores its error.
async fn process_in(
    inbox: &Inbox<Store>,
    mut tx: PostgresTx,
    last_statement: &'static str,
) -> Result<Option<PostgresTx>> {
    let name = unique_name();
    assert!(inbox.try_claim(&mut tx, id(&name)).await?.is_new());
    write_effect(&mut tx, &name).await.unwrap();
    let _ = raw_sql(last_statement).execute(&mut *tx).await;
    inbox.store().commit_and_chain(tx, IDLE_LIMIT).await
}

async fn try_to_chain(inbox: &Inbox<Store>) -> Option<PostgresTx> {
    process_in(inbox, begin(inbox).await, ";").await.unwrap()
}

async fn chained(inbox: &Inbox<Store>) -> PostgresTx {
    Wait::seconds(180).find(async || try_to_chain(inbox).await).await
}

async fn assert_never_chains(inbox: &Inbox<Store>) {
    for _ in 0..5 {
        assert!(try_to_chain(inbox).await.is_none());
    }
}

/// Returns the error of a commit in a chain, and how many records and effects it has stored.
async fn failure(last_statement: &'static str, fault: impl Fn(&Proxy)) -> (inbox_core::Error, (i64, i64)) {
    let attempt = async || {
        let (database, proxy, inbox) = behind_proxy(3).await;
        database
            .run("CREATE TABLE deferred (n int UNIQUE INITIALLY DEFERRED)")
            .await;
        let tx = chained(&inbox).await;
        proxy.requests();
        fault(&proxy);
        let (before, _) = database.counts().await;
        let error = process_in(&inbox, tx, last_statement).await.err()?;
        let (records, effects) = database.counts().await;
        has_seen_chain(&proxy).then_some((error, (records - before, effects - before)))
    };
    Box::pin(Wait::seconds(300).find(attempt)).await
}

/// Works off a backlog, and runs `beside` meanwhile.
async fn consume(database: &Database, inbox: Inbox<Store>, workers: usize, beside: impl Future) {
    let broker = broker(MESSAGES.try_into().unwrap());
    let consumer = Consumer::new(broker.clone(), inbox).concurrency(workers);
    let counts = consumer.counts();
    let run = consumer.run(async |tx, _| {
        raw_sql("INSERT INTO effects VALUES ('')")
            .execute(&mut **tx)
            .await
            .map(drop)
    });
    run_during(run, async { tokio::join!(finished(&broker, database), beside) }).await;
    assert_eq!(counts.get().failed, 0);
    assert_eq!(database.counts().await, (MESSAGES, MESSAGES));
}

#[tokio::test]
async fn is_on_by_default_only_for_the_pool_of_connect() {
    let database = Database::new(5).await;
    assert_never_chains(&database.inbox().await).await;

    let url = format!("{}?options[search_path]={}", postgres_url(), database.schema);
    let pool = Store::connect(&url).await.unwrap().pool().clone();
    let builder = Store::builder(pool.clone());
    chained(&inbox(builder.clone())).await;
    assert_never_chains(&inbox(builder.clone().chained_transactions(false))).await;
    let unprepared = builder.clone().chained_transactions(true).prepared_statements(false);
    chained(&inbox(unprepared)).await;
    assert_never_chains(&inbox(builder.strict_transactions(true))).await;
    let with_same_options = pool.options().clone().connect(&url).await.unwrap();
    assert_never_chains(&inbox(Store::builder(with_same_options))).await;
}

#[tokio::test]
async fn is_off_with_synchronous_standbys() {
    let server = Server::start();
    let database = Database::on(&server.url(), 1).await;
    database.inbox().await;
    database.run("ALTER SYSTEM SET synchronous_commit = local").await;
    database
        .run("ALTER SYSTEM SET synchronous_standby_names = 'missing'")
        .await;
    database.run("SELECT pg_reload_conf()").await;
    let names = "SELECT length(current_setting('synchronous_standby_names'))::bigint";
    eventually("the setting is read", async || database.number(names).await > 0).await;
    assert_never_chains(&inbox(chaining(database.options(), 5).await)).await;
}

#[tokio::test]
async fn connection_returns_after_a_few_transactions_or_a_slow_one() {
    let (_database, _proxy, inbox) = behind_proxy(3).await;
    let mut next = Some(chained(&inbox).await);
    let mut length = 1;
    while let Some(tx) = next {
        length += 1;
        assert!(length <= 16);
        next = process_in(&inbox, tx, ";").await.unwrap();
    }
    let slow = process_in(&inbox, chained(&inbox).await, "SELECT pg_sleep(0.11)").await;
    assert!(slow.unwrap().is_none());
}

#[tokio::test]
async fn request_that_waits_for_the_pool_gets_the_connection_at_the_next_commit() {
    let (_database, _proxy, inbox) = behind_proxy(2).await;
    let pool = inbox.store().pool();
    drop(tokio::try_join!(pool.acquire(), pool.acquire()).unwrap());
    let tx = chained(&inbox).await;
    let _of_first_request = pool.acquire().await.unwrap();
    let (of_second_request, next) = tokio::join!(pool.acquire(), process_in(&inbox, tx, ";"));
    assert!(next.unwrap().is_none());
    of_second_request.unwrap();
}

#[cfg(feature = "tokio-postgres")]
#[tokio::test]
async fn tokio_postgres_chains_on_request_while_its_pool_has_room() {
    use inbox_postgres::PostgresInbox;

    use crate::support::driver::{Driver, TokioPostgres};

    let database = Database::new(1).await;
    database.inbox().await;
    let pool = TokioPostgres::connect(&postgres_url(), &[], 2).await.unwrap();
    let builder = PostgresInbox::builder(pool.clone()).schema(&database.schema);
    let [plain, chaining] = [builder.clone(), builder.chained_transactions(true)]
        .map(|builder| Inbox::new(builder.build().unwrap(), "billing").unwrap());
    let commit = async |inbox: &Inbox<PostgresInbox<TokioPostgres>>, mut tx| {
        assert!(inbox.try_claim(&mut tx, id(unique_name())).await.unwrap().is_new());
        inbox.store().commit_and_chain(tx, IDLE_LIMIT).await.unwrap()
    };
    let try_to_chain = async |inbox: &Inbox<PostgresInbox<TokioPostgres>>| {
        commit(inbox, inbox.store().begin_limited(IDLE_LIMIT, None).await.unwrap().0).await
    };
    assert!(try_to_chain(&plain).await.is_none());

    let next = Wait::seconds(180).find(async || try_to_chain(&chaining).await).await;
    let (records, _) = database.counts().await;
    let _last_connection = pool.get().await.unwrap();
    assert!(commit(&chaining, next).await.is_none());
    assert_eq!(database.counts().await.0, records + 1);
}

#[tokio::test]
async fn is_off_above_read_committed() {
    let database = Database::new(1).await;
    let (url, role) = (database.application().await, &database.schema);
    let alter = format!("ALTER ROLE {role} SET default_transaction_isolation = 'repeatable read'");
    database.run(&alter).await;
    assert_never_chains(&inbox(chaining(url.parse().unwrap(), 3).await)).await;
}

#[tokio::test]
async fn next_transaction_has_the_settings_and_sees_later_commits() {
    let (database, _proxy, inbox) = behind_proxy(3).await;
    let mut tx = chained(&inbox).await;
    database.run("INSERT INTO effects VALUES ('later')").await;
    let look = "SELECT concat_ws(', ', count(*), current_setting('transaction_isolation'), \
                current_setting('lock_timeout'), current_setting('idle_in_transaction_session_timeout')) \
                FROM effects WHERE id = 'later'";
    let seen: String = sqlx::query_scalar(look).fetch_one(&mut *tx).await.unwrap();
    assert_eq!(seen, "1, read committed, 5s, 2min");
}

#[tokio::test]
async fn handler_that_ends_its_transaction_is_noticed() {
    for (statement, end, stored) in [
        ("CLOSE ALL; COMMIT", EarlyEnd::Committed, 1),
        ("ROLLBACK; BEGIN", EarlyEnd::RolledBack, 0),
        ("SELECT 1 / 0", EarlyEnd::RolledBack, 0),
    ] {
        let (error, counts) = failure(statement, |_| ()).await;
        assert_eq!(error.early_end(), Some(end), "{error}");
        assert_eq!(counts, (stored, stored), "{statement}");
    }
}

#[tokio::test]
async fn next_transaction_has_its_own_guard() {
    let (database, _proxy, inbox) = behind_proxy(3).await;
    let second = chained(&inbox).await;
    let before = database.counts().await;
    process_in(&inbox, second, "COMMIT").await.unwrap_err();
    assert_eq!(database.counts().await, before);
}

#[tokio::test]
async fn rejected_commit_is_the_handlers_failure() {
    let (error, counts) = failure("INSERT INTO deferred VALUES (1), (1)", |_| ()).await;
    assert_eq!((error.kind(), counts), (ErrorKind::Handler, (0, 0)), "{error}");
}

#[tokio::test]
async fn failure_after_the_commit_is_no_rollback() {
    let (error, counts) = failure(";", |proxy| proxy.cut_at_commit(true)).await;
    assert_eq!((error.kind(), counts), (ErrorKind::OutcomeUnknown, (1, 1)), "{error}");

    // A cancellation, a conflict, a timeout of the session, and a division by zero.
    for code in ["57014", "40001", "25P04", "22012"] {
        let setting = "SET LOCAL idle_in_transaction_session_timeout = 120000";
        let raise = format!("DO $$BEGIN RAISE SQLSTATE '{code}'; END$$");
        let (error, counts) = failure(";", |proxy| proxy.rewrite_statement(setting, &raise)).await;
        assert_eq!((error.kind(), counts), (ErrorKind::OutcomeUnknown, (1, 1)), "{error}");
    }
}

/// `now()` is the time at which a transaction began. With few keys, a chained transaction often finds no message at
/// once, and is still unused when a newer transaction has processed one.
#[tokio::test(flavor = "multi_thread")]
async fn now_never_goes_backward_within_an_ordering_key() {
    const COUNT: i64 = 3_000;
    let database = Database::new(1).await;
    database.inbox().await;
    let columns = "ALTER TABLE effects ADD position serial, ADD began timestamptz DEFAULT now()";
    database.run(columns).await;
    let broker = broker(COUNT.try_into().unwrap());
    let key = |message: &Message| (message.id.as_uuid().as_u128() % 12).to_string();
    let consumer = Consumer::new(broker.clone(), inbox(chaining(database.options(), 20).await));
    let consumer = consumer.concurrency(8).in_order_of(key);
    let run = consumer.run(async |tx, message| write_effect(tx, &key(message)).await);
    run_during(run, broker.drained()).await;

    assert_eq!(database.counts().await, (COUNT, COUNT));
    let backward = "SELECT count(*) FROM (SELECT began < lag(began) OVER (PARTITION BY id ORDER BY position) \
                    AS is_back FROM effects) steps WHERE is_back";
    assert_eq!(database.number(backward).await, 0);
}

#[tokio::test]
async fn consumer_on_a_pool_of_one_never_chains() {
    let (database, proxy, inbox) = behind_proxy(1).await;
    consume(&database, inbox, 2, async {}).await;
    assert!(!has_seen_chain(&proxy));
}

/// Behind a pooler, its look could wait for the connection that its own next transaction holds.
#[tokio::test]
async fn consumer_that_looks_up_collisions_never_chains() {
    let (database, proxy, inbox) = behind_proxy(6).await;
    database.run("DROP TABLE inbox_checkpoints").await;
    let broker = broker(MESSAGES.try_into().unwrap());
    let consumer = Consumer::new(broker.clone(), inbox);
    let consumer = consumer.run(async |tx, message| write_effect(tx, &message.original_id).await);
    run_during(consumer, finished(&broker, &database)).await;
    assert_eq!(database.counts().await, (MESSAGES, MESSAGES));
    assert!(!has_seen_chain(&proxy));
}

#[tokio::test]
async fn consumer_chains_beside_an_http_server_on_its_pool() {
    let (database, proxy, inbox) = behind_proxy(4).await;
    let pool = inbox.store().pool().clone();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            client.read_to_end(&mut Vec::new()).await.unwrap();
            raw_sql("SELECT count(*) FROM effects").execute(&pool).await.unwrap();
            client.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await.unwrap();
        }
    });
    let requests = async || {
        for _ in 0..20 {
            let mut server = TcpStream::connect(address).await.unwrap();
            server.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
            server.shutdown().await.unwrap();
            let mut response = String::new();
            server.read_to_string(&mut response).await.unwrap();
            assert!(response.contains("200 OK"));
        }
    };
    eventually("the consumer has chained", async || {
        database.run("DELETE FROM inbox_events; DELETE FROM effects").await;
        consume(&database, inbox.clone(), 3, requests()).await;
        has_seen_chain(&proxy)
    })
    .await;
}

#[tokio::test]
async fn pgbouncer_may_have_fewer_connections_than_workers() {
    let database = Database::new(1).await;
    database.application().await;
    let server = database.options();
    let pooler = PgBouncer::as_role(&database.schema, server.get_host(), server.get_port(), 2, None);
    let proxy = Proxy::before("127.0.0.1", pooler.url().parse::<Options>().unwrap().get_port());
    proxy.requests();
    let options = pooler.url().parse::<Options>().unwrap().port(proxy.port());
    let inbox = inbox(chaining(options, 20).await.prepared_statements(false));
    eventually("the consumer has chained", async || {
        database.run("DELETE FROM inbox_events; DELETE FROM effects").await;
        consume(&database, inbox.clone(), 8, async {}).await;
        has_seen_chain(&proxy)
    })
    .await;
}

#[tokio::test]
async fn pgbouncer_resets_each_session_without_prepared_statements() {
    let database = Database::new(1).await;
    database.application().await;
    let server = database.options();
    let pooler = PgBouncer::as_role(&database.schema, server.get_host(), server.get_port(), 4, None);
    pooler.command("SET server_reset_query_always = 1");
    let pool = Store::connect(&pooler.url()).await.unwrap().pool().clone();
    let inbox = inbox(Store::builder(pool).schema(&database.schema).prepared_statements(false));
    let broker = broker(MESSAGES.try_into().unwrap());
    let write = format!(
        "INSERT INTO {}.effects VALUES (current_setting('search_path')); SET search_path = tenant",
        database.schema
    );
    let consumer = Consumer::new(broker.clone(), inbox)
        .run(async |tx, _| raw_sql(sqlx::AssertSqlSafe(&*write)).execute(&mut **tx).await.map(drop));
    run_during(consumer, finished(&broker, &database)).await;
    let after_a_reset = "SELECT count(*) FROM effects WHERE id <> 'tenant'";
    assert_eq!(database.number(after_a_reset).await, MESSAGES);
}
