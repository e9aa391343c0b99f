//! Timers, requests, a schedule and a backlog behind a limit go through an upgrade and a rollback, and work beside a released
//! process.

use std::time::{Duration, Instant, SystemTime};

use inbox::for_consumers::timers::{Content, Slot, TimerChange};
use inbox::{Inbox, MessageId, NewMessage, Pending, PendingState, Timer, Transactions, Upkeep};
use inbox_system_tests::program::Store;
use inbox_test_support::Wait;

use crate::deployment::Process;
use crate::deployment::Version::Released;
use crate::shop;

const WAIT: Wait = Wait::seconds(120).every_millis(50);

/// In milliseconds.
const TICK: u64 = 500;
const SLOW: u64 = 3_600_000;
const FAST: u64 = 100;
/// On a busy machine, a consumer is slower than `FAST`, so that limit leaves no backlog. With `SLOW`, it would outlast the test.
const MODERATE: u64 = 1000;

const MESSAGES: usize = 40;

#[tokio::test]
async fn schedules_and_limits_outlast_an_upgrade_and_a_rollback() {
    let store = Store::sqlite();
    let url = store.url();
    let sqlite = inbox::sqlite::SqliteInbox::open(&url["sqlite:".len()..]).await.unwrap();
    upgrade_and_roll_back(Inbox::new(sqlite, "shop").unwrap(), &url).await;
    #[cfg(feature = "postgres")]
    {
        let server = inbox_test_servers::Postgres::start();
        let postgres = inbox::postgres::PostgresInbox::connect(&server.url()).await.unwrap();
        upgrade_and_roll_back(Inbox::new(postgres, "shop").unwrap(), &server.url()).await;
    }
}

async fn upgrade_and_roll_back<S: Transactions + Pending + Upkeep + Clone>(inbox: Inbox<S>, url: &str) {
    inbox.setup().await.unwrap();
    let released = |label: u64| {
        Process(
            Released
                .command("examples/timers", &format!("{url} {TICK} {label}"))
                .spawn()
                .unwrap(),
        )
    };
    let with_today = async |intervals: [u64; 2], test: std::pin::Pin<&mut dyn Future<Output = ()>>| {
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let today = shop::run(inbox.store().clone(), intervals, async { drop(stopped.await) });
        let test = async {
            test.await;
            drop(stop);
        };
        tokio::join!(Box::pin(today), test).0.unwrap();
    };
    let next_time = async || inbox.find_timer("tick").await.unwrap().map(|tick| tick.next);

    // The released version stores a backlog whose times are hours away.
    let slow = released(SLOW);
    add_work(&inbox, "old").await;
    let mut runs = request_runs(&inbox, "old").await;
    WAIT.eventually("the backlog", async || waiting(&inbox).await == MESSAGES - 1)
        .await;
    let has_begun = async || {
        inbox
            .find_timer("tick")
            .await
            .unwrap()
            .is_some_and(|tick| tick.next.elapsed().is_err())
    };
    WAIT.eventually("the start", has_begun).await;
    let first = next_time().await.unwrap();
    with_today([TICK, FAST], std::pin::pin!(finish(&inbox, "old"))).await;
    drop(slow);

    // Both versions share one limit.
    let fast = released(FAST);
    let began = Instant::now();
    add_work(&inbox, "both").await;
    runs.extend(request_runs(&inbox, "both").await);
    with_today([TICK, FAST], std::pin::pin!(finish(&inbox, "both"))).await;
    assert!(began.elapsed() >= Duration::from_millis(FAST * (MESSAGES as u64 - 4)));
    drop(fast);

    // Today's version leaves a backlog, and a slot with two versions of the schedule.
    let leave_work = async {
        add_work(&inbox, "new").await;
        runs.extend(request_runs(&inbox, "new").await);
        WAIT.eventually("the new backlog", async || waiting(&inbox).await > 0)
            .await;
    };
    with_today([TICK / 2, MODERATE], std::pin::pin!(leave_work)).await;
    let _rolled_back = released(FAST);
    finish(&inbox, "new").await;
    for run in runs {
        WAIT.eventually("the run", async || is_processed(&inbox, &run).await)
            .await;
    }

    let (mut time, end) = (first, SystemTime::now());
    while time < end {
        WAIT.eventually("the next tick", async || {
            is_processed(&inbox, &Slot::run_id("tick", time)).await
        })
        .await;
        time += Duration::from_millis(TICK);
    }
    assert_eq!(inbox.count_pending().await.unwrap().dead, 0);
}

async fn add_work<S: Transactions>(inbox: &Inbox<S>, name: &str) {
    let mut tx = inbox.store().begin().await.unwrap();
    for number in 0..MESSAGES {
        let label = NewMessage::new(format!("label-{name}-{number}"), "").unwrap();
        inbox.enqueue(&mut tx, label.subject("label")).await.unwrap();
        let name = format!("remind-{name}-{number}");
        let timer = Timer::new(&name, "").unwrap().id(name).subject("remind");
        inbox
            .set_timer(&mut tx, timer.after(Duration::from_millis(FAST * number as u64)))
            .await
            .unwrap();
    }
    inbox.store().commit(tx).await.unwrap();
}

/// Does what `request_run` does, but returns the ids of the runs. With their delays, one version fires what the other has gathered.
async fn request_runs<S: Transactions + Pending>(inbox: &Inbox<S>, name: &str) -> Vec<String> {
    let mut ids = Vec::new();
    let mut tx = inbox.store().begin().await.unwrap();
    for seconds in 0..6 {
        let job = Timer::new(format!("job-{name}-{seconds}"), "")
            .unwrap()
            .subject("remind");
        let request = TimerChange::request(inbox.group(), job.after(Duration::from_secs(seconds))).unwrap();
        let row = request.replacement();
        inbox.store().replace(&mut tx, &request.slot, row).await.unwrap();
        let Content::Timer { message, .. } = Slot::read(row.unwrap().0).unwrap().content else {
            panic!("a request is stored as a timer");
        };
        ids.push(message.message.original_id);
    }
    inbox.store().commit(tx).await.unwrap();
    ids
}

async fn finish<S: Pending + Upkeep>(inbox: &Inbox<S>, name: &str) {
    for number in 0..MESSAGES {
        for kind in ["label", "remind"] {
            WAIT.eventually("the message", async || {
                is_processed(inbox, &format!("{kind}-{name}-{number}")).await
            })
            .await;
        }
    }
}

async fn is_processed<S: Pending + Upkeep>(inbox: &Inbox<S>, id: &str) -> bool {
    let id = MessageId::new(id).unwrap();
    inbox.find(id).await.unwrap().is_some() && inbox.find_pending(id).await.unwrap().is_none()
}

/// Counts the messages that wait in the store for the limit.
async fn waiting<S: Pending>(inbox: &Inbox<S>) -> usize {
    let waiting = inbox.list_pending(PendingState::Waiting, None, 999).await.unwrap();
    waiting
        .iter()
        .filter(|pending| pending.error.contains("rate limit"))
        .count()
}
