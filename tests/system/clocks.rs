//! Stores whose clock is wrong, or has been corrected.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox::{Consumer, MemoryBroker, Outbox};
use inbox_core::{
    Acquired, ConsumerGroup, Error, Inbox, Key, Message, MessageId, NewMessage, Pending, PendingChange, PendingFilter,
    PendingState, Purge, Timer, Transactions, Upkeep, input,
};
use inbox_test_servers::{Clock, MySql, Postgres, Redis};
use inbox_test_support::{Logs, OneMessage, Wait};

const WAIT: Wait = Wait::seconds(150).every_millis(100);
const SECOND: Duration = Duration::from_secs(1);
const WEEK: Duration = Duration::from_secs(7 * 24 * 3_600);
const GONE_BACK: &str = "code=database_clock_went_back";
const AHEAD: &str = "code=database_clock_ahead";
const JOBS: usize = 50;
const EVENTS: usize = 260;
/// So many events stay with a crashed process until the clock reaches the end of their leases.
const LEASED: usize = 3;

struct Service<S> {
    inbox: Inbox<S>,
    outbox: Outbox<S>,
    broker: MemoryBroker,
    handled: RefCell<Vec<String>>,
}

impl<S: Transactions + Pending + Upkeep> Service<S> {
    async fn on(store: S) -> Self {
        let inbox = Inbox::new(store, "billing").unwrap();
        inbox.setup().await.unwrap();
        Self {
            outbox: Outbox::new(&inbox).unwrap(),
            inbox,
            broker: MemoryBroker::new(),
            handled: RefCell::default(),
        }
    }

    /// Stores jobs and events, and a reminder and a timer that must not run.
    async fn store_work(&self) {
        let message = |number: usize| NewMessage::new(format!("m{number}"), "").unwrap().subject("work");
        let ordered = |number| message(number).ordering_key((number % 5).to_string());
        let mut jobs: Vec<_> = (0..JOBS).map(ordered).collect();
        jobs.push(message(JOBS).delay(WEEK));
        let events: Vec<_> = (0..EVENTS).map(message).collect();
        let mut tx = self.inbox.store().begin().await.unwrap();
        self.inbox.enqueue_batch(&mut tx, jobs).await.unwrap();
        self.outbox.send_batch(&mut tx, events).await.unwrap();
        self.inbox.store().commit(tx).await.unwrap();
        self.set_timer("next week", WEEK).await;
    }

    async fn set_timer(&self, name: &str, delay: Duration) {
        let timer = Timer::new(name, "").unwrap().id(name).after(delay);
        let mut tx = self.inbox.store().begin().await.unwrap();
        self.inbox.set_timer(&mut tx, timer).await.unwrap();
        self.inbox.store().commit(tx).await.unwrap();
    }

    /// Leaves the leases of a killed process, which was publishing and firing the timers.
    async fn crash(&self) {
        let store = self.inbox.store();
        let limit = LEASED.try_into().unwrap();
        let taken = store
            .take(self.outbox.inbox().group(), limit, 5 * SECOND)
            .await
            .unwrap();
        assert_eq!(taken.len(), LEASED);
        let leader = MessageId::from_parts(["Inbox-Timers", "billing"]).unwrap();
        let acquired = store
            .acquire(&Key::new(ConsumerGroup::internal(), leader), 6 * SECOND)
            .await;
        assert!(matches!(acquired, Ok(Acquired::Leased(_))));
    }

    async fn run_during(&self, test: impl Future<Output = ()>) {
        let consumer = Consumer::from_store(self.inbox.clone()).run(async |_: &mut S::Tx, message: &Message| {
            self.handled.borrow_mut().push(message.original_id.clone());
            Ok::<_, Error>(())
        });
        let relay = self.outbox.relay(self.broker.clone()).lease(5 * SECOND).run();
        tokio::select! {
            ended = Box::pin(consumer) => panic!("{ended:?}"),
            ended = Box::pin(relay) => panic!("{ended:?}"),
            () = Box::pin(test) => {}
        }
    }

    /// Waits for the warning of each group, and does what its command does.
    async fn follow_runbook(&self, logs: &Logs) {
        let inboxes = [&self.inbox, self.outbox.inbox()];
        let groups = inboxes.map(|inbox| format!("group={} ", inbox.group()));
        let has_warned = |group: &String| logs.count_lines(&["WARN", GONE_BACK, group]) > 0;
        WAIT.until("the warnings", || groups.iter().all(has_warned)).await;
        let text = logs.take_text();
        for (inbox, group) in inboxes.into_iter().zip(groups) {
            let warning = text
                .lines()
                .find(|line| line.contains("database_clock_went_back") && line.contains(&group));
            let (_, rest) = warning
                .unwrap()
                .split_once("`inbox pending retry --due-before ")
                .unwrap();
            let time = input::time(rest.split_once('`').unwrap().0, SystemTime::now()).unwrap();
            let selection = inbox.select(&PendingFilter::new().due_before(time)).await.unwrap();
            inbox.apply(PendingChange::Retry, &selection, |_| ()).await.unwrap();
        }
    }

    async fn check_totals(&self, timers: usize, leased: usize) {
        WAIT.until("the jobs", || self.handled.borrow().len() >= JOBS + timers)
            .await;
        let is_published = async || {
            let left = self.outbox.inbox().list_pending(None, None, 10).await.unwrap();
            left.len() == leased && left.iter().all(|event| event.state == PendingState::Running)
        };
        WAIT.eventually("the events", is_published).await;
        assert!(self.broker.unacknowledged() >= EVENTS - leased);
        let has_only_reminder = async || self.inbox.list_pending(None, None, 2).await.unwrap().len() == 1;
        WAIT.eventually("the commits", has_only_reminder).await;
        assert_eq!(
            self.handled.borrow().iter().collect::<BTreeSet<_>>().len(),
            JOBS + timers
        );
    }
}

/// `correct` moves the store's clock back by an hour while no process runs.
async fn check_correction(store: impl Transactions + Pending + Upkeep, correct: impl AsyncFnOnce()) {
    let (logs, _collecting) = Logs::warnings();
    let service = Service::on(store).await;
    service.store_work().await;
    service.crash().await;
    correct().await;
    service.set_timer("soon", SECOND).await;
    let test = async {
        WAIT.until("the new timer", || *service.handled.borrow() == ["soon"])
            .await;
        service.follow_runbook(&logs).await;
        service.check_totals(1, LEASED).await;
    };
    service.run_during(test).await;
}

async fn postgres_ahead(seconds: i64) -> (Postgres, Clock, PostgresInbox) {
    let mut server = Postgres::start();
    let clock = Clock::of(&mut server).unwrap();
    clock.set_ahead(seconds);
    let store = PostgresInbox::connect(&server.url()).await.unwrap();
    (server, clock, store)
}

#[tokio::test]
async fn runbook_frees_waiting_messages_after_a_correction_on_postgres() {
    let (_server, clock, store) = postgres_ahead(3_600).await;
    check_correction(store, async || clock.set_ahead(0)).await;
}

#[tokio::test]
async fn runbook_frees_waiting_messages_after_a_correction_on_redis() {
    let mut server = Redis::start(&Redis::DURABLE);
    let clock = Clock::of(&mut server).unwrap();
    clock.set_ahead(3_600);
    let store = RedisInbox::builder().connect(&*server.url()).await.unwrap();
    check_correction(store, async || clock.set_ahead(0)).await;
}

/// SQLite has the clock of this process, so the stored times move instead.
#[tokio::test]
async fn runbook_frees_waiting_messages_after_a_correction_on_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let shift = "UPDATE inbox_pending SET created_at = created_at + 3600000, available_at = available_at + 3600000";
    let correct = async || rusqlite::Connection::open(&path).unwrap().execute_batch(shift).unwrap();
    check_correction(SqliteInbox::open(&path).await.unwrap(), correct).await;
}

/// The same, because this server's own waits need the machine's clock.
#[tokio::test]
async fn runbook_frees_waiting_messages_after_a_correction_on_mysql() {
    let server = MySql::start();
    let pool = sqlx::MySqlPool::connect(&server.url()).await.unwrap();
    let shift = "UPDATE inbox_pending SET created_at = created_at + INTERVAL 1 HOUR, \
                 available_at = available_at + INTERVAL 1 HOUR";
    let correct = async || assert!(sqlx::raw_sql(shift).execute(&pool).await.unwrap().rows_affected() > 0);
    check_correction(MySqlInbox::new(pool.clone()), correct).await;
}

/// No message shows these steps, because the groups have none.
#[tokio::test]
async fn running_process_notices_a_step_back() {
    let (logs, _collecting) = Logs::warnings();
    let (_server, clock, store) = postgres_ahead(0).await;
    let mut ahead = 0;
    let test = WAIT.every_millis(3_000).until("the warning", || {
        ahead -= 3_600;
        clock.set_ahead(ahead);
        logs.count_lines(&[GONE_BACK, "messages=0"]) > 0
    });
    Service::on(store).await.run_during(test).await;
}

#[tokio::test]
async fn correction_by_a_minute_raises_no_alarm() {
    let (logs, _collecting) = Logs::warnings();
    let (_server, clock, store) = postgres_ahead(60).await;
    let service = Service::on(store).await;
    service.store_work().await;
    clock.set_ahead(0);
    service.run_during(service.check_totals(0, 0)).await;
    assert_eq!(logs.count("code=database_clock_*"), 0, "{}", logs.take_text());
}

#[tokio::test]
async fn purge_allows_for_a_clock_that_is_days_ahead_but_not_for_a_minute() {
    const DAY: i64 = 24 * 3_600;
    let (logs, _collecting) = Logs::warnings();
    let (_server, clock, store) = postgres_ahead(0).await;
    let inbox = Service::on(store).await.inbox;
    let is_new = async |id: &str| {
        let mut tx = inbox.store().begin().await.unwrap();
        let claim = inbox.try_claim(&mut tx, MessageId::new(id).unwrap()).await.unwrap();
        inbox.store().commit(tx).await.unwrap();
        claim.is_new()
    };
    assert!(is_new("today").await);
    for (ahead, warns) in [(60, false), (-60, false), (8 * DAY, true)] {
        clock.set_ahead(-8 * DAY);
        assert!(is_new("old").await);
        clock.set_ahead(ahead);
        let is_purged = async || inbox.find(MessageId::new("old").unwrap()).await.unwrap().is_none();
        tokio::select! {
            () = inbox.purge_every(SECOND, Purge::older_than(WEEK)).unwrap() => unreachable!(),
            () = WAIT.eventually("the purge", is_purged) => {}
        }
        assert!(!is_new("today").await);
        assert_eq!(logs.count(AHEAD) > 0, warns);
    }
}
