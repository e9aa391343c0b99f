//! Steps that report their progress, and that stop for a shutdown.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use inbox_consumer::{Consumer, Routes};
use inbox_core::for_consumers::queue::StartMark;
use inbox_core::store::internal::{Call, Hook, Hooked};
use inbox_core::{
    AfterUpdate, BoxError, Error, Inbox, Message, MessageId, MessageStatus, NewMessage, RunningStep, Transactions,
};
use tokio::time::{Instant, sleep, timeout};

use crate::store::{Setup, Store, Tx};

const SECOND: Duration = Duration::from_secs(1);

/// Reports each second how many it has worked for, and then fails if `seconds` is odd.
async fn count(seconds: String, (): &(), message: &Message) -> Result<(), BoxError> {
    let seconds: u32 = seconds.parse()?;
    for second in 0..seconds {
        message.step().report_progress(second);
        sleep(SECOND + Duration::from_millis(10)).await;
    }
    if seconds % 2 == 1 { Err("odd".into()) } else { Ok(()) }
}

async fn with_job(payload: &str) -> Setup {
    let setup = Setup::new();
    let mut tx = setup.store().begin().await.unwrap();
    let job = NewMessage::new("job", payload).unwrap().subject("export");
    setup.inbox.enqueue(&mut tx, job.fairness_key("acme")).await.unwrap();
    setup.store().commit(tx).await.unwrap();
    setup
}

async fn status(setup: &Setup) -> MessageStatus {
    setup.operator().status(MessageId::new("job").unwrap()).await.unwrap()
}

/// Runs a consumer for `seconds`, and returns the progress five seconds after each renewal.
async fn watch(setup: &Setup, routes: Routes<Tx>, seconds: u32) -> Vec<Option<String>> {
    let consumer = Consumer::from_store(setup.inbox.clone()).until(sleep(seconds * SECOND));
    let consumer = consumer.backoff(1_000 * SECOND, 1_000 * SECOND);
    let (counts, seen) = tokio::join!(Box::pin(consumer.run_parallel(routes)), async {
        let mut seen = Vec::new();
        for _ in 0..seconds / 10 {
            sleep(5 * SECOND).await;
            seen.push(status(setup).await.progress());
            sleep(5 * SECOND).await;
        }
        seen
    });
    counts.unwrap();
    seen
}

fn progress_writes(setup: &Setup) -> usize {
    let updates = setup.store().updates.lock().unwrap();
    let notes = updates.iter().filter_map(|update| update.notes.as_ref());
    notes.filter(|notes| notes.contains("progress")).count()
}

#[tokio::test(start_paused = true)]
async fn status_shows_the_latest_progress_after_each_renewal() {
    let setup = with_job("32").await;
    let seen = watch(&setup, Routes::new(()).on_step("export", count), 40).await;
    assert_eq!(seen, [None, Some("9".into()), Some("19".into()), None]);
    assert_eq!((status(&setup).await.as_str(), progress_writes(&setup)), ("ended", 3));
}

#[tokio::test(start_paused = true)]
async fn progress_is_written_only_if_it_has_changed_and_is_cut_to_200_bytes() {
    async fn report_once(text: String, (): &(), message: &Message) -> Result<(), BoxError> {
        if !text.is_empty() {
            message.step().report_progress(text);
        }
        sleep(38 * SECOND).await;
        Ok(())
    }
    for (text, shown, writes) in [(String::new(), None, 0), ("€".repeat(500), Some("€".repeat(66)), 1)] {
        let setup = with_job(&text).await;
        let seen = watch(&setup, Routes::new(()).on_step("export", report_once), 40).await;
        assert_eq!((&seen[3], progress_writes(&setup)), (&shown, writes));
    }
}

#[tokio::test(start_paused = true)]
async fn failure_removes_the_progress() {
    let setup = with_job("17").await;
    let seen = watch(&setup, Routes::new(()).on_step("export", count), 30).await;
    assert_eq!(seen, [None, Some("9".into()), None]);
    assert!(!setup.find("job").await.unwrap().notes.contains("progress"));
}

/// Without its mark, a step that must not run twice would start again after a crash.
#[tokio::test(start_paused = true)]
async fn progress_keeps_the_start_mark_and_the_tenant() {
    let setup = with_job("16").await;
    let tenant = setup.find("job").await.unwrap().read_notes().tenant;
    let routes = Routes::new(()).on_step("export", count).leased(30 * SECOND);
    let consumer = Consumer::from_store(setup.inbox.clone()).attempts(1);
    let _ = timeout(15 * SECOND, async {
        tokio::join!(Box::pin(consumer.run_parallel(routes)), async {
            sleep(12 * SECOND).await;
            assert_eq!(status(&setup).await.progress().as_deref(), Some("9"));
            let notes = setup.find("job").await.unwrap().read_notes();
            assert_eq!((notes.mark, notes.tenant), (Some(StartMark::Started), tenant));
        })
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn next_run_does_not_show_the_progress_of_an_interrupted_one() {
    let setup = with_job("26").await;
    let routes = || Routes::new(()).on_step("export", count);
    let consumer = Consumer::from_store(setup.inbox.clone()).shutdown_timeout(SECOND);
    let consumer = consumer.until(sleep(22 * SECOND));
    Box::pin(consumer.run_parallel(routes())).await.unwrap();
    assert_eq!((status(&setup).await.progress(), progress_writes(&setup)), (None, 2));
    assert_eq!(watch(&setup, routes(), 20).await, [None, Some("9".into())]);
}

/// Delays each update by five seconds.
struct SlowUpdates;

impl Hook<Store> for SlowUpdates {
    async fn around<T: Send>(
        &self,
        _: &Store,
        call: Call,
        work: impl Future<Output = inbox_core::Result<T>> + Send,
    ) -> inbox_core::Result<T> {
        if call.name == "update_batch" {
            sleep(5 * SECOND).await;
        }
        work.await
    }
}

#[tokio::test(start_paused = true)]
async fn step_goes_on_during_a_write_but_the_transaction_waits_for_it() {
    let (setup, start) = (with_job("12").await, Instant::now());
    let (store, hook) = (setup.store().clone(), SlowUpdates);
    let inbox = Inbox::new(Hooked { store, hook }, setup.inbox.group().clone()).unwrap();
    let step = async |message: &Message| {
        count("12".into(), &(), message).await?;
        Ok::<_, BoxError>(start.elapsed().as_secs())
    };
    let consumer = Consumer::from_store(inbox).until(sleep(60 * SECOND)).prepare(step);
    let counts = consumer.run(async |_: &mut Tx, message: &Message, stepped_after: &u64| {
        assert_eq!((*stepped_after, start.elapsed().as_secs()), (12, 15));
        assert!(!message.step().is_stopping());
        message.step().report_progress("ignored");
        sleep(25 * SECOND).await;
        Ok::<_, BoxError>(())
    });
    let counts = Box::pin(counts).await.unwrap();
    assert_eq!((counts.processed, counts.failed, progress_writes(&setup)), (1, 0, 1));
}

#[tokio::test(start_paused = true)]
async fn step_of_a_brokers_message_writes_no_progress() {
    let setup = Setup::new();
    setup.publish(["one"]);
    let step = async |message: &Message| count("26".into(), &(), message).await;
    let consumer = setup.consumer().prepare(step);
    let counts = consumer.run(async |_: &mut Tx, _: &Message, (): &()| Ok::<_, BoxError>(()));
    assert_eq!(counts.await.unwrap().processed, 1);
    assert!(setup.store().updates.lock().unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn step_stops_for_a_shutdown_without_using_an_attempt() {
    async fn wait(_: String, (): &(), message: &Message) -> Result<(), BoxError> {
        assert!(!message.step().is_stopping());
        message.step().stopping().await;
        Err(Error::postpone(Duration::ZERO, "restarting").into())
    }
    let (setup, start) = (with_job("").await, Instant::now());
    let consumer = Consumer::from_store(setup.inbox.clone()).until(sleep(5 * SECOND));
    let counts = Box::pin(consumer.run_parallel(Routes::new(()).on_step("export", wait))).await;
    assert_eq!((counts.unwrap().failed, start.elapsed().as_secs()), (0, 5));
    let status = status(&setup).await;
    assert_eq!((status.as_str(), status.attempts()), ("waiting", Some(0)));
    let updates = setup.store().updates.lock().unwrap();
    assert_eq!(updates.last().unwrap().then, AfterUpdate::Due(Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn work_that_outlives_a_canceled_step_sees_that_it_should_stop() {
    type Kept = Arc<OnceLock<RunningStep>>;
    async fn keep(_: String, kept: &Kept, message: &Message) -> Result<(), BoxError> {
        kept.get_or_init(|| message.step().clone());
        std::future::pending().await
    }
    let (setup, kept) = (with_job("").await, Kept::default());
    let routes = Routes::new(Arc::clone(&kept)).on_step("export", keep);
    let consumer = Consumer::from_store(setup.inbox.clone()).until(sleep(40 * SECOND));
    let (counts, ()) = tokio::join!(Box::pin(consumer.run_parallel(routes)), async {
        sleep(SECOND).await;
        let mut tx = setup.store().begin().await.unwrap();
        let id = MessageId::new("job").unwrap();
        setup.inbox.cancel(&mut tx, id).await.unwrap();
        setup.store().commit(tx).await.unwrap();
        let step = kept.get().unwrap();
        assert!(!step.is_stopping());
        timeout(11 * SECOND, step.stopping()).await.unwrap();
    });
    assert_eq!(counts.unwrap().processed, 0);
}
