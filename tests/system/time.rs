//! Timers, schedules and rate limits with three consumers, on each store. No result depends on the machine's speed.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use futures_util::future::try_join_all;
use inbox::sqlite::SqliteInbox;
use inbox::{
    BoxError, Consumer, Error, ErrorKind, Inbox, MemoryBroker, Message, Missed, Pending, PendingState, Route, Routes,
    Schedule, Timer, Transactions, Upkeep,
};
use inbox_system_tests::program::Store;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

/// The messages that handlers have got.
type Seen = Arc<Mutex<Vec<Message>>>;

async fn note<Tx>(_: &mut Tx, text: String, seen: &Seen, message: &Message) -> Result<(), BoxError> {
    let mut seen = seen.lock().unwrap();
    let is_first = seen.iter().all(|other| other.id != message.id);
    seen.push(message.clone());
    match &*text {
        "fails" if is_first => Err(Error::retry_after(Duration::ZERO, "500").into()),
        "holds" if is_first => Err(Error::hold_back(1_000 * HOUR, "429").into()),
        _ => Ok(()),
    }
}

struct Group<S> {
    inbox: Inbox<S>,
    broker: MemoryBroker,
    seen: Seen,
}

impl<S: Transactions + Pending + Upkeep> Group<S> {
    async fn new(inbox: &Inbox<S>, name: &str) -> Self {
        inbox.setup().await.unwrap();
        Self {
            inbox: inbox.for_group(name).unwrap(),
            broker: MemoryBroker::new(),
            seen: Seen::default(),
        }
    }

    /// Runs three consumers until a condition holds.
    async fn run(&self, routes: impl Fn(Routes<S::Tx, Seen>) -> Routes<S::Tx, Seen>, is_done: impl AsyncFn() -> bool) {
        self.run_so_many(3, routes, is_done).await;
    }

    async fn run_so_many(
        &self,
        consumers: usize,
        routes: impl Fn(Routes<S::Tx, Seen>) -> Routes<S::Tx, Seen>,
        is_done: impl AsyncFn() -> bool,
    ) {
        let (stop, stopped) = tokio::sync::watch::channel(());
        let consumers = (0..consumers).map(|_| {
            let mut stopped = stopped.clone();
            let consumer = Consumer::new(self.broker.clone(), self.inbox.clone());
            let consumer = consumer.until(async move { drop(stopped.changed().await) });
            consumer.run_parallel(routes(Routes::new(Arc::clone(&self.seen))))
        });
        let watch = async move {
            while !is_done().await {
                sleep(SECOND / 20).await;
            }
            drop(stop);
        };
        let both = timeout(120 * SECOND, async { tokio::join!(try_join_all(consumers), watch).0 });
        both.await.unwrap().unwrap();
    }

    fn seen(&self) -> Vec<Message> {
        self.seen.lock().unwrap().clone()
    }

    fn count(&self, subject: &str) -> usize {
        let seen = self.seen.lock().unwrap();
        seen.iter().filter(|message| message.subject == subject).count()
    }

    async fn waiting(&self) -> usize {
        let waiting = self.inbox.list_pending(PendingState::Waiting, None, 999).await.unwrap();
        waiting.iter().filter(|pending| pending.is_throttled()).count()
    }
}

#[tokio::test]
async fn each_store_keeps_the_laws_of_time() {
    async fn check<S: Transactions + Pending + Upkeep>(store: S) {
        let inbox = Inbox::new(store, "any").unwrap();
        backlog_follows_a_higher_rate_and_the_end_of_a_hold(Group::new(&inbox, "labels").await).await;
        timers_keep_their_order_beside_a_schedule(Group::new(&inbox, "accounts").await).await;
    }
    for store in Store::one_of_each() {
        let url = store.url();
        match url.split_once(':').unwrap() {
            ("sqlite", path) => check(SqliteInbox::open(path).await.unwrap()).await,
            #[cfg(feature = "mysql")]
            ("mysql", _) => {
                let pool = sqlx::MySqlPool::connect(&url).await.unwrap();
                check(inbox::mysql::MySqlInbox::new(pool)).await;
            }
            #[cfg(feature = "postgres")]
            ("postgres", _) => check(inbox::postgres::PostgresInbox::connect(&url).await.unwrap()).await,
            #[cfg(feature = "redis")]
            ("redis", _) => check(inbox::redis::RedisInbox::builder().connect(&*url).await.unwrap()).await,
            _ => panic!("no store for {url}"),
        }
    }
}

/// At the first rate, all hints are at least an hour away.
async fn backlog_follows_a_higher_rate_and_the_end_of_a_hold<S: Transactions + Pending + Upkeep>(group: Group<S>) {
    let limited = |runs, period| {
        move |routes: Routes<S::Tx, Seen>| routes.on(Route::subject("label").rate_limit(runs, period), note)
    };
    group.broker.publish("label", "fails", "fails");
    group.run(limited(1, HOUR), async || group.waiting().await == 1).await;
    for number in 0..300 {
        group.broker.publish("label", &(number % 40).to_string(), "");
    }
    group.broker.publish("label", "holds", "holds");
    group
        .run(limited(1, HOUR), async || {
            group.broker.unacknowledged() == 0 && group.waiting().await == 42
        })
        .await;

    let is_done = async || {
        for hold in group.inbox.holds().await.unwrap() {
            group.inbox.end_hold(&hold.id).await.unwrap();
        }
        group.seen().len() == 44
    };
    group.run(limited(100, SECOND), is_done).await;
    let retried = group.seen().into_iter().rfind(|message| message.original_id == "fails");
    assert_eq!(retried.unwrap().attempt, 2);
}

async fn timers_keep_their_order_beside_a_schedule<S: Transactions + Pending + Upkeep>(group: Group<S>) {
    const KEYS: usize = 150;
    let mut tx = group.inbox.store().begin().await.unwrap();
    for subject in ["warn", "close"] {
        for key in (0..KEYS).map(|key| key.to_string()) {
            let name = format!("{subject}-{key}");
            let timer = Timer::new(&name, key.clone())
                .unwrap()
                .id(name)
                .subject(subject)
                .ordering_key(key);
            group.inbox.set_timer(&mut tx, timer).await.unwrap();
        }
        sleep(SECOND / 100).await;
    }
    group.inbox.store().commit(tx).await.unwrap();

    let schedule = Schedule::every("tick", SECOND / 4).unwrap().missed(Missed::Skip);
    let routes = |routes: Routes<S::Tx, Seen>| {
        routes
            .on("warn", note)
            .on("close", note)
            .schedule(schedule.clone(), note)
    };
    let is_done = async || group.count("close") == KEYS && group.count("tick") >= 4;
    group.run(routes, is_done).await;
    let mut warned = HashSet::new();
    for message in group.seen() {
        match &*message.subject {
            "warn" => drop(warned.insert(message.payload)),
            "close" => assert!(warned.contains(&message.payload), "{} came first", message.original_id),
            _ => {}
        }
    }
}

#[tokio::test]
async fn burst_of_timers_makes_no_run_vanish() {
    const TIMERS: usize = 1_000;
    const PERIOD: Duration = Duration::from_millis(50);
    let store = Store::sqlite();
    let store = SqliteInbox::open(&store.url()["sqlite:".len()..]).await.unwrap();
    let group = Group::new(&Inbox::new(store, "any").unwrap(), "billing").await;
    let mut tx = group.inbox.store().begin().await.unwrap();
    for name in (0..TIMERS).map(|number| number.to_string()) {
        let timer = Timer::new(&name, "").unwrap().id(name).subject("remind");
        group.inbox.set_timer(&mut tx, timer).await.unwrap();
    }
    group.inbox.store().commit(tx).await.unwrap();

    let schedule = Schedule::every("tick", PERIOD).unwrap().missed(Missed::Skip);
    let routes = |routes: Routes<_, Seen>| routes.on("remind", note).schedule(schedule.clone(), note);
    let is_done = async || group.count("remind") == TIMERS && group.count("tick") >= 20;
    group.run_so_many(1, routes, is_done).await;
    let ticks = group.seen().into_iter().filter(|message| message.subject == "tick");
    let ticks: Vec<SystemTime> = ticks.map(|message| message.due_at().unwrap()).collect();
    assert!(ticks.windows(2).all(|pair| pair[1] == pair[0] + PERIOD), "{ticks:?}");
}

#[tokio::test]
async fn without_the_table_of_checkpoints_a_limit_is_refused_and_a_schedule_works() {
    let store = Store::sqlite();
    let path = store.url()["sqlite:".len()..].to_owned();
    let group = Group::new(
        &Inbox::new(SqliteInbox::open(&path).await.unwrap(), "any").unwrap(),
        "billing",
    )
    .await;
    let connection = inbox::sqlite::rusqlite::Connection::open(&path).unwrap();
    connection.execute_batch("DROP TABLE inbox_checkpoints").unwrap();

    let routes = Routes::new(Seen::default()).on(Route::subject("label").rate_limit(1, SECOND), note);
    let error = Consumer::from_store(group.inbox.clone())
        .run_parallel(routes)
        .await
        .unwrap_err();
    assert!(
        error.kind() == ErrorKind::Schema && error.to_string().contains("rate limits need"),
        "{error}"
    );

    let schedule = Schedule::every("tick", SECOND / 4).unwrap();
    group
        .run(
            |routes| routes.schedule(schedule.clone(), note),
            async || group.seen().len() >= 2,
        )
        .await;
    assert!(
        group
            .seen()
            .iter()
            .all(|run| run.due_at().unwrap() <= SystemTime::now())
    );
}
