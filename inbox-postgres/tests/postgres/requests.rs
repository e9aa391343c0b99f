//! Counts the requests of idle consumers.

use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use inbox_consumer::{Consumer, MemoryBroker, Outbox};
use inbox_core::{Checkpoints, ErrorKind, Inbox, NewMessage, Pending, PendingMessage, Take, Transactions};
use inbox_postgres::PostgresInbox;
use inbox_postgres::driver::Pool;
use inbox_test_servers::{PgBouncer, Proxy, postgres_url, with_address};
use inbox_test_support::eventually;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::consumer::run_during;
use crate::database::{Database, Server, Store, proxy};
use crate::support::driver::{Driver, for_each_driver};
use crate::without_keys::HOUR;

/// With this message, sqlx's pool tests a connection. It has no statement.
const PING: &[u8] = b"S\0\0\0\x04";

/// It sends this when a connection returns.
const RELEASE: &[u8] = b"Q\0\0\0\x0dROLLBACK\0";

/// Like `for_each_driver`, for those that can do without prepared statements.
macro_rules! for_plain_drivers {
    ($($test:ident),*) => {$(
        mod $test {
            #[tokio::test]
            async fn sqlx() {
                super::$test::<crate::support::driver::Sqlx>().await;
            }

            #[cfg(feature = "sqlx-0_8")]
            #[tokio::test]
            async fn sqlx_0_8() {
                super::$test::<crate::support::driver::OlderSqlx>().await;
            }

            #[cfg(feature = "tokio-postgres")]
            #[tokio::test]
            async fn tokio_postgres() {
                super::$test::<crate::support::driver::TokioPostgres>().await;
            }
        }
    )*};
}

for_plain_drivers!(
    handler_starts_five_requests_after_a_wakeup,
    looks_of_an_idle_consumer_are_prepared,
    take_returns_the_whole_message_and_commits_its_lease,
    clients_of_pgbouncer_get_their_own_answers
);
for_each_driver!(consumers_with_pools_of_one_share_the_work_at_repeatable_read);

fn behind_a_proxy(database: &Database) -> (Proxy, String) {
    let (proxy, _) = proxy(database);
    let url = with_address(&postgres_url(), ([127, 0, 0, 1], proxy.port()).into());
    (proxy, url)
}

async fn inbox_on<P: Pool>(pool: P, database: &Database) -> Inbox<PostgresInbox<P>> {
    let store = PostgresInbox::builder(pool).schema(&database.schema);
    let inbox = Inbox::new(store.build().unwrap(), "billing").unwrap();
    inbox.setup().await.unwrap();
    inbox
}

/// Returns the requests with statements since the last call, without those of the pool.
pub(crate) fn statements(proxy: &Proxy) -> Vec<String> {
    let requests = proxy
        .requests()
        .into_iter()
        .filter(|request| request != PING && !request.starts_with(RELEASE));
    requests
        .map(|request| String::from_utf8_lossy(&request).into_owned())
        .collect()
}

fn numbered(number: u32) -> NewMessage {
    NewMessage::new(number.to_string(), "").unwrap()
}

async fn enqueue<P: Pool>(inbox: &Inbox<PostgresInbox<P>>, message: NewMessage) {
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.enqueue(&mut tx, message).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
}

async fn take<P: Pool>(inbox: &Inbox<PostgresInbox<P>>) -> Vec<PendingMessage> {
    inbox
        .store()
        .take_batch(inbox.group(), &Take::new(10, HOUR))
        .await
        .unwrap()
        .messages
}

/// The first messages also prepare statements, and others meet a poll. So this waits for some that do neither.
async fn handler_starts_five_requests_after_a_wakeup<D: Driver>() {
    let database = Database::new(2).await;
    let producer = database.inbox().await;
    let (proxy, url) = behind_a_proxy(&database);
    let pool = D::connect(&url, &[], 3).await.unwrap();
    let store = D::listening(PostgresInbox::builder(pool), &url).schema(&database.schema);
    let inbox = Inbox::new(store.build().unwrap(), "billing").unwrap();
    let (started, mut starts) = mpsc::unbounded_channel();
    let consumer = Consumer::from_store(inbox).concurrency(2);
    let consumer = consumer.run(async |_, _| started.send(statements(&proxy)));
    let (mut sent, mut quick) = (0, 0);
    let three_are_quick = eventually("three for the take, a begin and a settle are enough", async || {
        sleep(Duration::from_millis(100)).await;
        sent += 1;
        proxy.requests();
        enqueue(&producer, numbered(sent)).await;
        let requests = starts.recv().await.unwrap();
        quick += u32::from(requests.len() == 5 && requests[2].contains("; COMMIT"));
        quick == 3
    });
    run_during(consumer, three_are_quick).await;
}

/// A survey or a sweep can add one.
async fn looks_of_an_idle_consumer_are_prepared<D: Driver>() {
    let database = Database::new(1).await;
    let (proxy, url) = behind_a_proxy(&database);
    let inbox = inbox_on(D::connect(&url, &[], 1).await.unwrap(), &database).await;
    enqueue(&inbox, numbered(0).ordering_key("customer").delay(HOUR)).await;
    eventually("the take has three requests, and each other look four", async || {
        proxy.requests();
        assert!(take(&inbox).await.is_empty());
        assert_eq!(inbox.paused_since().await.unwrap(), None);
        assert_eq!(inbox.count_pending().await.unwrap().waiting, 1);
        let listed = inbox.store().list_pending(inbox.group(), None, None, 1).await;
        assert_eq!(listed.unwrap().len(), 1);
        let requests = statements(&proxy);
        requests.len() == 15 && !requests.iter().any(|request| request.contains("SELECT"))
    })
    .await;
}

/// A busy machine only makes the loops slower. The server is its own, because other tests' snapshots would cause surveys.
#[tokio::test]
async fn idle_consumer_and_relay_are_quiet() {
    let server = Server::start();
    let database = Database::on(&server.url(), 1).await;
    let (proxy, _) = proxy(&database);
    let url = with_address(&server.url(), ([127, 0, 0, 1], proxy.port()).into());
    let inbox = inbox_on(Store::connect(&url).await.unwrap().pool().clone(), &database).await;
    let relay = Outbox::new(&inbox).unwrap().relay(MemoryBroker::new());
    let consumer = Consumer::new(MemoryBroker::new(), inbox);
    let statuses = [consumer.status(), relay.status()];
    let service = join(consumer.run(async |_, _| Ok::<_, sqlx::Error>(())), relay.run());
    let watch = async {
        eventually("both work", async || {
            statuses.iter().all(|status| status.get().is_ready())
        })
        .await;
        eventually("they send at most 1,500 requests a minute", async || {
            proxy.requests();
            let began = Instant::now();
            sleep(Duration::from_secs(4)).await;
            let requests = u32::try_from(statements(&proxy).len()).unwrap();
            let per_minute = f64::from(requests) * 60.0 / began.elapsed().as_secs_f64();
            println!("{per_minute:.0} requests a minute");
            (720.0..=1_500.0).contains(&per_minute)
        })
        .await;
    };
    run_during(service, watch).await;
}

async fn take_returns_the_whole_message_and_commits_its_lease<D: Driver>() {
    const ODD: &str = "$1 '\"\\' -- ü";
    let database = Database::new(1).await;
    let settings = ["bytea_output=escape", "standard_conforming_strings=off"].map(String::from);
    let pool = D::connect(&postgres_url(), &settings, 1).await.unwrap();
    let store = PostgresInbox::builder(pool).schema(&database.schema).table(ODD);
    let inbox = Inbox::new(store.build().unwrap(), ODD).unwrap();
    inbox.setup().await.unwrap();
    let payload: Vec<u8> = (0..=255).collect();
    let message = NewMessage::new(ODD, payload.clone()).unwrap();
    enqueue(&inbox, message.subject(ODD).header("name", ODD)).await;
    let taken = take(&inbox).await.remove(0);
    let stored = inbox.find_pending(taken.message.id).await.unwrap().unwrap();
    assert_eq!(
        (stored.state, &stored.message.payload),
        (inbox_core::PendingState::Running, &payload)
    );
    assert_eq!(
        (&taken.message, taken.available_at),
        (&stored.message, stored.available_at)
    );
}

#[tokio::test]
async fn wakeup_also_finds_a_large_message_and_one_with_a_key() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    for message in [
        NewMessage::new("large", vec![7; 100_000]).unwrap(),
        numbered(0).ordering_key("customer"),
    ] {
        assert!(take(&inbox).await.is_empty());
        enqueue(&inbox, message).await;
        assert_eq!(take(&inbox).await.len(), 1);
    }
}

#[tokio::test]
async fn take_without_standbys_needs_no_confirmation() {
    let database = Database::new(1).await;
    let (proxy, url) = behind_a_proxy(&database);
    let inbox = inbox_on(
        <sqlx::PgPool as Driver>::connect(&url, &[], 1).await.unwrap(),
        &database,
    )
    .await;
    let producer = database.inbox().await;
    let mut sent = 0;
    eventually("a take in a backlog is a begin, a statement and a commit", async || {
        sent += 1;
        enqueue(&producer, numbered(sent)).await;
        proxy.requests();
        assert_eq!(take(&inbox).await.len(), 1);
        let requests = statements(&proxy);
        assert!(!requests.iter().any(|request| request.contains("wal_senders")));
        requests.len() == 3
    })
    .await;
}

#[tokio::test]
async fn lost_race_does_without_the_statement_for_keys() {
    let database = Database::new(1).await;
    let (proxy, url) = behind_a_proxy(&database);
    let inbox = inbox_on(sqlx::PgPool::connect(&url).await.unwrap(), &database).await;
    enqueue(&inbox, numbered(0)).await;
    let mut winner = database.pool.begin().await.unwrap();
    let lock = sqlx::query("SELECT FROM inbox_pending FOR UPDATE");
    lock.execute(&mut *winner).await.unwrap();
    let has_prepared_it = || {
        statements(&proxy)
            .iter()
            .any(|request| request.contains("followers AS"))
    };
    assert!(take(&inbox).await.is_empty());
    assert!(!has_prepared_it());

    enqueue(&inbox, numbered(1).ordering_key("customer")).await;
    assert_eq!(take(&inbox).await.len(), 1);
    assert!(has_prepared_it());
    winner.rollback().await.unwrap();
    assert_eq!(take(&inbox).await.len(), 1);
}

#[tokio::test]
async fn checkpoints_that_become_unreadable_are_never_taken_for_missing() {
    for (change, kind) in [
        (
            "ALTER TABLE inbox_checkpoints ENABLE ROW LEVEL SECURITY",
            ErrorKind::Denied,
        ),
        ("REVOKE ALL ON inbox_checkpoints FROM the_role", ErrorKind::Denied),
        ("DROP TABLE inbox_checkpoints", ErrorKind::Schema),
    ] {
        let database = Database::new(1).await;
        let pool = sqlx::PgPool::connect(&database.application().await).await.unwrap();
        let inbox = inbox_on(pool, &database).await;
        assert!(inbox.pause().await.unwrap());
        database.run(&change.replace("the_role", &database.schema)).await;
        let read = async || inbox.store().read_checkpoints(inbox.group(), "").await.unwrap_err();
        let first = read().await;
        assert_eq!((first.kind(), first.to_string()), (kind, read().await.to_string()));
    }
}

async fn clients_of_pgbouncer_get_their_own_answers<D: Driver>() {
    let database = Database::new(1).await;
    database.inbox().await;
    let bouncer = PgBouncer::before(database.options().get_host(), database.options().get_port(), 2, None);
    let client = async |client: u32| {
        let store = PostgresInbox::builder(D::connect(&bouncer.url(), &[], 2).await.unwrap());
        let store = store.schema(&database.schema).prepared_statements(false).wakeups(false);
        let inbox = Inbox::new(store.build().unwrap(), format!("group {client}")).unwrap();
        let is_paused = client < 3 && inbox.pause().await.unwrap();
        for round in 0..15 {
            assert!(take(&inbox).await.is_empty());
            let number = 100 * client + round;
            enqueue(&inbox, numbered(number)).await;
            let ids: Vec<String> = take(&inbox)
                .await
                .into_iter()
                .map(|taken| taken.message.original_id)
                .collect();
            assert_eq!(ids, [number.to_string()]);
            assert_eq!(inbox.paused_since().await.unwrap().is_some(), is_paused);
            assert_eq!(inbox.count_pending().await.unwrap().running, u64::from(round) + 1);
        }
    };
    join_all((0..6).map(client)).await;
}

async fn consumers_with_pools_of_one_share_the_work_at_repeatable_read<D: Driver>() {
    let database = Database::new(2).await;
    let (producer, url) = (database.inbox().await, database.application().await);
    let schema = &database.schema;
    database
        .run(&format!(
            "ALTER ROLE {schema} SET default_transaction_isolation = 'repeatable read'"
        ))
        .await;
    let consumer = async || {
        let pool = D::connect(&url, &[], 1).await.unwrap();
        let store = D::listening(PostgresInbox::builder(pool), &url).schema(schema);
        let consumer = Consumer::from_store(Inbox::new(store.build().unwrap(), "billing").unwrap());
        let run = consumer.run(async |tx, message| {
            let effect = format!(
                "current_setting('transaction_isolation') || ', attempt {}'",
                message.attempt
            );
            D::run(tx, &format!("INSERT INTO {schema}.effects VALUES ({effect})")).await
        });
        run.await.unwrap();
    };
    let produce = async {
        for number in 1..=10 {
            enqueue(&producer, numbered(number)).await;
            eventually("it has its effect", async || {
                database.counts().await.1 == i64::from(number)
            })
            .await;
        }
    };
    run_during(join(consumer(), consumer()), produce).await;
    let expected = "SELECT count(*) FROM effects WHERE id = 'repeatable read, attempt 1'";
    assert_eq!(database.number(expected).await, 10);
}
