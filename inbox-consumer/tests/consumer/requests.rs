//! Requested runs of a job. `tests/simulation/timers/requests` checks their laws.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_consumer::{MemoryBroker, Routes, TestKit};
use inbox_core::operators::TimerRequest;
use inbox_core::{BoxError, Cancellation, Error, ErrorKind, Message, NewMessage, PendingState, Timer, Transactions};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::route_policies::{enqueue, message};
use crate::store::Tx;
use crate::timers::{Billing, MINUTE, SECOND, assert_nothing_is_left, billing, effects, process};

/// The second in which each run has started.
type Starts = Arc<Mutex<Vec<u64>>>;

fn job() -> Timer {
    Timer::new("reindex-17", "17").unwrap().subject("reindex")
}

async fn request(inbox: &Billing, job: Timer) {
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.request_run(&mut tx, job).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
}

/// Runs two processes beside `script`, and for five more minutes. Each run takes ten seconds.
async fn starts(inbox: &Billing, script: impl Future<Output = ()>) -> Vec<u64> {
    let (starts, began) = (Starts::default(), Instant::now());
    let start = || {
        let starts = Arc::clone(&starts);
        let step = move |(): ()| {
            starts.lock().push(began.elapsed().as_secs());
            async {
                sleep(10 * SECOND).await;
                Ok::<_, BoxError>(())
            }
        };
        let consumer = process(inbox, &MemoryBroker::new())
            .poll_interval(SECOND / 10)
            .concurrency(2);
        tokio::spawn(
            consumer
                .until(sleep(5 * MINUTE))
                .run_parallel(Routes::new(()).on_step("reindex", step)),
        )
    };
    let (first, second, ()) = tokio::join!(start(), start(), script);
    first.unwrap().and(second.unwrap()).unwrap();
    assert_nothing_is_left(inbox).await;
    starts.lock().clone()
}

#[tokio::test(start_paused = true)]
async fn waiting_run_serves_all_requests_and_one_follows_a_running_one() {
    let inbox = billing();
    for _ in 0..250 {
        request(&inbox, job()).await;
    }
    let during_the_first_run = async {
        for _ in 0..7 {
            sleep(SECOND).await;
            request(&inbox, job()).await;
        }
    };
    assert_eq!(starts(&inbox, during_the_first_run).await, [0, 10]);
}

#[tokio::test(start_paused = true)]
async fn delay_counts_from_the_first_request() {
    let inbox = billing();
    let busy = async {
        for _ in 0..20 {
            request(&inbox, job().after(28 * SECOND)).await;
            sleep(3 * SECOND).await;
        }
    };
    assert_eq!(starts(&inbox, busy).await, [28, 58]);
}

#[tokio::test(start_paused = true)]
async fn shorter_delay_brings_the_run_forward() {
    let inbox = billing();
    request(&inbox, job().after(2 * MINUTE)).await;
    let urgent = async {
        sleep(5 * SECOND).await;
        request(&inbox, job()).await;
    };
    assert_eq!(starts(&inbox, urgent).await, [5]);
}

#[tokio::test(start_paused = true)]
async fn open_and_rolled_back_requests_hold_up_no_other_and_cause_no_run() {
    let inbox = billing();
    let mut open = inbox.store().begin().await.unwrap();
    inbox.request_run(&mut open, job()).await.unwrap();
    request(&inbox, job()).await;
    let rollback = async {
        sleep(MINUTE).await;
        drop(open);
    };
    assert_eq!(starts(&inbox, rollback).await, [0]);
}

#[tokio::test(start_paused = true)]
async fn operator_runs_a_job_but_a_timer_of_its_name_does_not_touch_it() {
    let inbox = billing();
    request(&inbox, job().after(2 * MINUTE)).await;
    let others = async {
        sleep(5 * SECOND).await;
        let mut tx = inbox.store().begin().await.unwrap();
        assert_eq!(
            inbox.cancel_timer(&mut tx, "reindex-17").await.unwrap(),
            Cancellation::NotFound
        );
        inbox.store().commit(tx).await.unwrap();
        assert_eq!(inbox.timers(9, 9).await.unwrap()[0].name, "reindex-17");
        inbox
            .request_timer("reindex-17", TimerRequest::Run)
            .await
            .unwrap()
            .unwrap();
    };
    assert_eq!(starts(&inbox, others).await, [5]);
}

#[tokio::test]
async fn request_with_an_id_or_a_key_is_refused() {
    let inbox = billing();
    for job in [job().id("first"), job().ordering_key("tenant")] {
        let mut tx = inbox.store().begin().await.unwrap();
        let error = inbox.request_run(&mut tx, job).await.unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains("remove"));
    }
}

#[tokio::test]
async fn kit_gathers_requests_until_their_delay_has_passed() {
    async fn changed(tx: &mut Tx, (): (), inbox: &Billing) -> Result<(), BoxError> {
        Ok(inbox.request_run(tx, job().after(MINUTE)).await?)
    }
    async fn reindex(tx: &mut Tx, product: String) -> Result<(), BoxError> {
        tx.apply(|effects| effects.push(product));
        Ok(())
    }
    let inbox = billing();
    let kit = TestKit::new(
        &inbox,
        Routes::new(inbox.clone()).on("changed", changed).on("reindex", reindex),
    );
    let mut runs = Vec::new();
    for change in 0..4 {
        assert_eq!(
            kit.deliver_now([message("changed", &change.to_string())])
                .await
                .unwrap()
                .failed,
            0
        );
        assert_eq!(kit.advance(Duration::from_secs(35)).await.unwrap().failed, 0);
        runs.push(effects(&inbox).len());
    }
    assert_eq!(runs, [0, 1, 1, 2]);
}

/// Writes a run's subject and payload as its effect.
async fn note(tx: &mut Tx, payload: String, _: &Billing, run: &Message) -> Result<(), BoxError> {
    if payload == "bad" {
        return Err("test failure".into());
    }
    let effect = format!("{} {payload}", run.subject);
    tx.apply(|effects| effects.push(effect));
    Ok(())
}

fn routes(inbox: &Billing) -> Routes<Tx, Billing> {
    Routes::new(inbox.clone()).on("reindex", note).on("thumbnail", note)
}

/// Runs a process beside `script`, for five minutes.
async fn consume(inbox: &Billing, script: impl Future<Output = ()>) {
    let consumer = process(inbox, &MemoryBroker::new()).backoff(MINUTE, MINUTE);
    let run = consumer.until(sleep(5 * MINUTE)).run_parallel(routes(inbox));
    tokio::join!(Box::pin(run), script).0.unwrap();
}

/// Makes two requests, and returns the effects after 90 seconds and at the end. Without a pause, the consumer dequeues
/// both requests together.
async fn runs_of(inbox: &Billing, [first, second]: [Timer; 2], pause: Duration) -> [Vec<String>; 2] {
    let mut early = Vec::new();
    let script = async {
        request(inbox, first).await;
        if !pause.is_zero() {
            sleep(pause).await;
        }
        request(inbox, second).await;
        sleep(90 * SECOND).await;
        early = effects(inbox);
    };
    consume(inbox, script).await;
    assert_nothing_is_left(inbox).await;
    [early, effects(inbox)]
}

fn thumbnail() -> Timer {
    Timer::new("reindex-17", "small").unwrap().subject("thumbnail")
}

#[tokio::test(start_paused = true)]
async fn request_for_another_subject_gets_its_own_run() {
    let early = || job().after(MINUTE);
    let late = || thumbnail().after(2 * MINUTE);
    for pause in [Duration::ZERO, 5 * SECOND] {
        for jobs in [[early(), late()], [late(), early()]] {
            let [first, all] = runs_of(&billing(), jobs, pause).await;
            assert_eq!(first, ["reindex 17"]);
            assert_eq!(all, ["reindex 17", "thumbnail small"]);
        }
        let [mut first, all] = runs_of(&billing(), [job(), thumbnail()], pause).await;
        assert_eq!(first, all);
        first.sort();
        assert_eq!(first, ["reindex 17", "thumbnail small"]);
    }
}

#[tokio::test(start_paused = true)]
async fn request_for_a_later_time_gets_its_own_run_but_a_delay_is_served() {
    let start = SystemTime::UNIX_EPOCH + 1_800_000_000 * SECOND;
    let later = || job().at(start + 2 * MINUTE);
    for pause in [Duration::ZERO, 5 * SECOND] {
        for (jobs, expected) in [
            ([later(), job()], [1, 2]),
            ([job().after(MINUTE), later()], [1, 2]),
            ([job().after(SECOND).at(start + 2 * MINUTE), job()], [1, 2]),
            ([later(), later()], [0, 1]),
            ([job().after(2 * MINUTE), job()], [1, 1]),
        ] {
            let inbox = billing();
            inbox.store().set_clock(start);
            assert_eq!(runs_of(&inbox, jobs, pause).await.map(|runs| runs.len()), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn deferred_requests_share_a_run() {
    for has_kit in [false, true] {
        let inbox = billing();
        request(&inbox, job().after(MINUTE)).await;
        for _ in 0..5 {
            request(&inbox, thumbnail().after(2 * MINUTE)).await;
        }
        if has_kit {
            let delivered = TestKit::new(&inbox, routes(&inbox)).advance(5 * MINUTE).await;
            assert_eq!(delivered.unwrap().failed, 0);
        } else {
            consume(&inbox, async {}).await;
        }
        assert_eq!(effects(&inbox), ["reindex 17", "thumbnail small"]);
    }
}

#[tokio::test(start_paused = true)]
async fn newer_requests_outlast_a_run_that_has_failed_or_has_lost_its_route() {
    let failing = Timer::new("reindex-17", "bad").unwrap().subject("reindex");
    for stuck in [failing, job().subject("former")] {
        let inbox = billing();
        let script = async {
            for job in [stuck, job(), job(), job()] {
                request(&inbox, job).await;
                sleep(5 * SECOND).await;
            }
            let waiting = inbox.list_pending(PendingState::Waiting, None, 9).await.unwrap();
            assert!(inbox.discard(waiting[0].message.id).await.unwrap());
        };
        consume(&inbox, script).await;
        assert_eq!(effects(&inbox), ["reindex 17"]);
    }
}

#[tokio::test(start_paused = true)]
async fn dead_letter_of_a_timer_blocks_its_key_although_its_id_looks_like_a_runs() {
    const ID: &str = "reindex-17@5b0c8a0e-6f0b-4c57-9d1e-3a7c2f4e8b61";
    async fn reject(_: &mut Tx, (): ()) -> Result<(), BoxError> {
        Err(Error::poison("no such product").into())
    }
    for (kind, blocks_key) in [("timer", true), ("request", false), ("run that 0.2.0 stored", false)] {
        let inbox = billing();
        match kind {
            "timer" => {
                let mut tx = inbox.store().begin().await.unwrap();
                let timer = job().id(ID).ordering_key("reindex-17");
                inbox.set_timer(&mut tx, timer).await.unwrap();
                inbox.store().commit(tx).await.unwrap();
            }
            "request" => request(&inbox, job()).await,
            _ => {
                let run = NewMessage::new(ID, "17").unwrap().ordering_key("reindex-17");
                let run = run.header(Message::DUE_HEADER, "2026-01-01T00:00:00.000Z");
                enqueue(&inbox, [run.subject("reindex")]).await;
            }
        }
        let consumer = process(&inbox, &MemoryBroker::new()).until(sleep(10 * SECOND));
        let routes = Routes::new(()).on("reindex", reject);
        consumer.run_parallel(routes).await.unwrap();
        let dead = inbox.list_pending(PendingState::Dead, None, 9).await.unwrap();
        let blocking: Vec<bool> = dead.iter().map(|dead| dead.blocks_key).collect();
        assert_eq!(blocking, [blocks_key], "{kind}");
    }
}
