//! The connections outside the pool: wake-ups, and what the stores on one pool share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_core::{ConsumerGroup, Enqueued, ErrorKind, Inbox, NewMessage, Outcome, Pending, Result, Transactions};
use inbox_postgres::sqlx::postgres::PgListener;
use inbox_postgres::{Builder, PostgresInbox, sqlx};
use inbox_test_servers::{PgBouncer, postgres_url};
use inbox_test_support::{OneMessage, eventually};
use tokio::task::JoinHandle;

use crate::database::{Database, Pool, PoolOptions, Store, id, pool, process, proxy};
use crate::support::driver::Driver;

/// A call of `listen`.
pub(crate) struct Listening {
    calls: Arc<AtomicUsize>,
    task: JoinHandle<Result<()>>,
}

impl Listening {
    fn spawn<S: Pending + 'static>(store: S, group: &str) -> Self {
        let (calls, group) = (Arc::<AtomicUsize>::default(), ConsumerGroup::new(group).unwrap());
        let count = Arc::clone(&calls);
        let wake = move || _ = count.fetch_add(1, Ordering::SeqCst);
        let task = tokio::spawn(async move { store.listen(&group, &wake).await });
        Self { calls, task }
    }

    /// Waits for the call that says that it has begun.
    pub(crate) async fn begin<S: Pending + 'static>(store: S, group: &str) -> Self {
        let listening = Self::spawn(store, group);
        listening.woken().await;
        listening
    }

    pub(crate) async fn woken(&self) {
        eventually("a wake-up arrives", async || self.take_calls() > 0).await;
    }

    pub(crate) fn take_calls(&self) -> usize {
        self.calls.swap(0, Ordering::SeqCst)
    }
}

async fn enqueue(inbox: &Inbox<Store>, name: &str) -> sqlx::PgTransaction<'static> {
    let mut tx = inbox.store().pool().begin().await.unwrap();
    let message = NewMessage::new(name, "").unwrap();
    assert_eq!(inbox.enqueue(&mut tx, message).await.unwrap(), Enqueued::New);
    tx
}

/// Returns a pool whose connections have the schema's name.
async fn named_pool(database: &Database, connections: u32) -> Pool {
    pool(database.options().application_name(&database.schema), connections).await
}

fn named(database: &Database) -> String {
    format!("pg_stat_activity WHERE application_name = '{}'", database.schema)
}

/// One side names the schema, and the other finds it.
async fn wakes_and_notices_a_lost_connection<D: Driver>(options: impl FnOnce(Builder<D>, &str) -> Builder<D>) {
    const GROUP: &str = "it's $$ \"text\" \\";
    let database = Database::new(1).await;
    database.inbox().await;
    let (url, name) = (postgres_url(), &database.schema);
    let settings = [format!("application_name={name}"), database.search_path()];
    let connect = async || PostgresInbox::builder(D::connect(&url, &settings, 1).await.unwrap());
    let consumer = options(connect().await, name).build().unwrap();
    let producer = Inbox::new(connect().await.schema(name).build().unwrap(), GROUP).unwrap();
    for name in ["a", "b"] {
        let listening = Listening::begin(consumer.clone(), GROUP).await;
        let mut tx = producer.store().begin().await.unwrap();
        let message = NewMessage::new(name, "").unwrap();
        assert_eq!(producer.enqueue(&mut tx, message).await.unwrap(), Enqueued::New);
        producer.store().commit(tx).await.unwrap();
        listening.woken().await;

        let end = format!("SELECT count(pg_terminate_backend(pid)) FROM {}", named(&database));
        assert_eq!(database.number(&format!("{end} AND query LIKE 'LISTEN%'")).await, 1);
        assert!(listening.task.await.unwrap().unwrap_err().is_retryable());
        let left = format!("SELECT count(*) FROM {} AND query LIKE 'LISTEN%'", named(&database));
        eventually("the listener is gone", async || database.number(&left).await == 0).await;
    }
}

#[tokio::test]
async fn sqlx_wakes_and_notices_a_lost_connection() {
    wakes_and_notices_a_lost_connection::<Pool>(|builder, _| builder).await;
}

#[cfg(feature = "sqlx-0_8")]
#[tokio::test]
async fn sqlx_0_8_wakes_and_notices_a_lost_connection() {
    wakes_and_notices_a_lost_connection::<crate::support::driver::OlderSqlx>(|builder, _| builder).await;
}

#[cfg(all(feature = "tokio-postgres", feature = "sea-orm", feature = "diesel-async"))]
#[tokio::test]
async fn other_drivers_wake_and_notice_a_lost_connection() {
    use inbox_postgres::tokio_postgres::{Config, NoTls};

    use crate::support::driver::{DieselAsync, SeaOrm, TokioPostgres};

    wakes_and_notices_a_lost_connection::<SeaOrm>(|builder, _| builder).await;
    wakes_and_notices_a_lost_connection::<DieselAsync>(|builder, _| builder).await;
    wakes_and_notices_a_lost_connection::<TokioPostgres>(|builder, name| {
        let mut config: Config = postgres_url().parse().unwrap();
        config.application_name(name);
        builder.listen_with(config, NoTls)
    })
    .await;
}

/// Notifications arrive in order, so one for "fast" shows that no earlier one is under way.
#[tokio::test]
async fn wakeup_follows_the_commit_and_no_open_transaction_holds_it_up() {
    let (database, tenant) = (Database::new(3).await, Database::new(1).await);
    let (inbox, _) = (database.inbox().await, tenant.inbox().await);
    let consumers = pool(database.options(), 1).await;
    let listen = async |schema: &str, group: &str| {
        Listening::begin(Store::builder(consumers.clone()).schema(schema).build().unwrap(), group).await
    };
    let slow = listen(&database.schema, "slow").await;
    let fast = listen(&database.schema, "fast").await;
    let others = [
        listen(&tenant.schema, "fast").await,
        listen(&database.schema, "off").await,
    ];

    let open = enqueue(&inbox.for_group("slow").unwrap(), "a").await;
    let off = database.inbox_with(|builder| builder.wakeups(false)).await;
    off.store().listen(off.group(), &|| unreachable!()).await.unwrap();
    let tx = enqueue(&off.for_group("off").unwrap(), "a").await;
    tx.commit().await.unwrap();
    for name in ["a", "b", "c"] {
        let tx = enqueue(&inbox.for_group("fast").unwrap(), name).await;
        tx.commit().await.unwrap();
        fast.woken().await;
    }
    assert_eq!(slow.take_calls(), 0);
    open.commit().await.unwrap();
    slow.woken().await;
    assert_eq!(others.map(|other| other.take_calls()), [0, 0]);
}

/// The proxy holds the announcer up, while the transactions use another pool.
#[tokio::test]
async fn many_commits_cause_few_notifications_after_an_outage() {
    let database = Database::new(1).await;
    database.inbox().await;
    let (proxy, options) = proxy(&database);
    let store = Store::builder(pool(options, 1).await).schema(&database.schema);
    let inbox = Inbox::new(store.build().unwrap(), "billing").unwrap();
    let mut raw = PgListener::connect(&postgres_url()).await.unwrap();
    raw.listen("inbox_wakeups").await.unwrap();
    let last = Listening::begin(Store::new(database.pool.clone()), "last").await;
    let commit = async |inbox: &Inbox<Store>, name: String| {
        let mut tx = database.pool.begin().await.unwrap();
        inbox
            .enqueue(&mut tx, NewMessage::new(name, "").unwrap())
            .await
            .unwrap();
        let process = sqlx::query_scalar::<_, i32>("SELECT pg_backend_pid()").fetch_one(&mut *tx);
        let process = process.await.unwrap();
        tx.commit().await.unwrap();
        process.cast_unsigned()
    };
    proxy.silence(true);
    let billing = Listening::begin(Store::new(database.pool.clone()), "billing").await;
    for number in 0..30 {
        commit(&inbox, number.to_string()).await;
    }
    let writer = commit(&inbox.for_group("last").unwrap(), "a".into()).await;
    proxy.silence(false);
    proxy.cut();
    last.woken().await;
    billing.woken().await;

    raw.listen("other").await.unwrap();
    let senders: Vec<u32> = std::iter::from_fn(|| raw.next_buffered())
        .map(|notification| notification.process_id())
        .collect();
    assert!(!senders.is_empty() && !senders.contains(&writer), "{senders:?}");
    assert!(billing.take_calls() <= 2);
}

#[tokio::test]
async fn stores_on_one_pool_share_their_spare_connections() {
    let database = Database::new(1).await;
    database.inbox().await;
    let shared = named_pool(&database, 1).await;
    let store = || Store::builder(shared.clone()).schema(&database.schema).build().unwrap();
    let inboxes: Vec<_> = (0..12)
        .map(|n| Inbox::new(store(), format!("group-{n}")).unwrap())
        .collect();
    let mut listeners = Vec::new();
    for inbox in &inboxes {
        let listening = Listening::begin(inbox.store().clone(), inbox.group().as_str()).await;
        enqueue(inbox, "a").await.commit().await.unwrap();
        listening.woken().await;
        listeners.push(listening);
    }
    let busy = shared.acquire().await.unwrap();
    for inbox in &inboxes {
        let key = inbox.key(id("a"));
        assert!(!inbox.store().renew(&key, 7, Duration::from_mins(1)).await.unwrap());
    }
    // That of the pool, and one each to listen, to notify and to renew. One more may be about to end.
    let count = format!("SELECT count(*) FROM {}", named(&database));
    assert!(database.number(&count).await <= 5);

    drop(busy);
    shared.close().await;
    eventually("all are closed", async || database.number(&count).await == 0).await;
    for listening in listeners {
        listening.task.await.unwrap().unwrap();
    }
}

/// The pooler has one connection to the server, and the first enqueue of the store has it.
#[tokio::test]
async fn pooler_needs_no_second_connection_and_gets_no_stray_notifications() {
    let database = Database::new(1).await;
    let (options, name) = (database.options(), &database.schema);
    database.inbox_with(|builder| builder.table(name)).await;
    let role = format!("CREATE ROLE {name} LOGIN SUPERUSER PASSWORD '{name}'");
    database.run(&role).await;
    let bouncer = PgBouncer::as_role(name, options.get_host(), options.get_port(), 1, None);
    let pooled = PoolOptions::new().connect(&bouncer.url()).await.unwrap();
    let store = Store::builder(pooled.clone()).table(name).prepared_statements(false);
    let inbox = Inbox::new(store.build().unwrap(), "billing").unwrap();
    let direct = Store::builder(database.pool.clone()).table(name).build().unwrap();
    let direct = Listening::begin(direct, "billing").await;
    enqueue(&inbox, "a").await.commit().await.unwrap();
    direct.woken().await;

    let through_pooler = Listening::spawn(inbox.store().clone(), "billing");
    through_pooler.task.await.unwrap().unwrap();
    let channels = sqlx::raw_sql("SELECT pg_listening_channels()").fetch_all(&pooled);
    assert!(channels.await.unwrap().is_empty());
}

#[tokio::test]
async fn connect_explains_a_malformed_url_and_its_pool_survives_ended_sessions() {
    for url in [
        "",
        "127.0.0.1:1",
        "mysql://127.0.0.1:1/shop",
        "postgres://127.0.0.1:port/shop",
    ] {
        let error = Store::connect(url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{url}: {error}");
    }

    let database = Database::new(1).await;
    let role = &database.schema;
    let url = database.application().await;
    database
        .run(&format!("ALTER ROLE {role} SET search_path = {role}"))
        .await;
    let inbox = Inbox::new(Store::connect(&url).await.unwrap(), "billing").unwrap();
    let end = format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role}'");
    for name in ["first", "second"] {
        assert_eq!(process(&inbox, name).await.unwrap(), Outcome::Processed(()));
        database.run(&end).await;
    }
}
