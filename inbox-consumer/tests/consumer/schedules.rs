//! Recurring messages.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use inbox_consumer::{Consumer, MemoryBroker, Missed, Routes, Schedule};
use inbox_core::operators::TimerRequest;
use inbox_core::store::internal::{Call, CallKind, Hook, Hooked};
use inbox_core::{BoxError, Checkpoints, Error, ErrorKind, Inbox, Result, Timer, Transactions};
use inbox_test_support::{events, warnings};
use tokio::time::{Instant, sleep, timeout};
use tracing::Level;

use crate::store::Tx;
use crate::timers::{Billing, MINUTE, SECOND, assert_nothing_is_left, billing, effects, process};

const HOUR: Duration = Duration::from_secs(3_600);

async fn note(tx: &mut Tx, time: SystemTime) -> Result<(), BoxError> {
    tx.apply(move |effects| effects.push(humantime::format_rfc3339_seconds(time).to_string()));
    Ok(())
}

/// Returns a store whose clock shows ten minutes past an hour, and that hour.
async fn at_ten_past() -> (Billing, SystemTime) {
    let inbox = billing();
    let now = inbox.store().read_checkpoints(inbox.group(), "").await.unwrap().now;
    let hours = now.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() / 3_600;
    let hour = SystemTime::UNIX_EPOCH + Duration::from_secs((hours + 1) * 3_600);
    inbox
        .store()
        .advance_clock((hour + 10 * MINUTE).duration_since(now).unwrap());
    (inbox, hour)
}

/// Runs two processes for this long.
async fn deploy(inbox: &Billing, schedule: Option<&Schedule>, time: Duration) {
    let run = async || {
        let routes = match schedule {
            Some(schedule) => Routes::new(()).schedule(schedule.clone(), note),
            None => Routes::new(()).on("orders", note),
        };
        let consumer = process(inbox, &MemoryBroker::new()).poll_interval(SECOND);
        consumer.until(sleep(time)).run_parallel(routes).await.unwrap();
    };
    tokio::join!(run(), run());
}

/// Returns the times of the runs, in minutes after `start`.
fn minutes(inbox: &Billing, start: SystemTime) -> Vec<u64> {
    let since = |text: &String| humantime::parse_rfc3339(text).unwrap().duration_since(start).unwrap();
    effects(inbox).iter().map(|text| since(text).as_secs() / 60).collect()
}

#[tokio::test(start_paused = true)]
async fn policy_chooses_the_runs_after_an_outage() {
    for (missed, expected) in [
        (Missed::RunAll, &[20, 40, 60, 80, 100][..]),
        (Missed::RunLast, &[20, 80, 100]),
        (Missed::Skip, &[20, 100]),
    ] {
        let (inbox, hour) = at_ten_past().await;
        let schedule = Schedule::every("report", 20 * MINUTE).unwrap().missed(missed);
        deploy(&inbox, Some(&schedule), 15 * MINUTE).await;
        sleep(HOUR).await;
        inbox.purge(MINUTE).await.unwrap();
        deploy(&inbox, Some(&schedule), 20 * MINUTE).await;
        assert_eq!(minutes(&inbox, hour), expected, "{missed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn deployment_changes_and_removes_a_schedule() {
    let (inbox, hour) = at_ten_past().await;
    let every = |time| Schedule::every("report", time).unwrap();
    deploy(&inbox, Some(&every(HOUR)), MINUTE).await;
    deploy(&inbox, Some(&every(4 * MINUTE)), 6 * MINUTE).await;
    assert_eq!(minutes(&inbox, hour), [12, 16]);
    let listed = inbox.timers(9, 9).await.unwrap().remove(0);
    assert_eq!(
        (listed.schedule.as_deref(), listed.next),
        (Some("every 4m"), hour + 20 * MINUTE)
    );

    let removal = async {
        deploy(&inbox, None, 90 * MINUTE).await;
        let canceled = inbox.request_timer("report", TimerRequest::Cancel).await;
        assert!(canceled.unwrap().is_some());
        deploy(&inbox, None, 90 * MINUTE).await;
    };
    let dropped = events(Level::WARN, "code=schedule_removed", Box::pin(removal)).await;
    assert!(
        matches!(&dropped[..], [only] if only["times"].parse::<u32>().unwrap() >= 2 * 15),
        "{dropped:?}"
    );
    assert_eq!(minutes(&inbox, hour), [12, 16]);
    assert_nothing_is_left(&inbox).await;
}

#[tokio::test(start_paused = true)]
async fn undeclared_schedule_is_kept_with_one_warning_and_catches_up_when_it_returns() {
    let (inbox, hour) = at_ten_past().await;
    let schedule = Schedule::every("report", HOUR).unwrap();
    deploy(&inbox, Some(&schedule), MINUTE).await;
    let a_month = async {
        for _ in 0..30 * 24 {
            sleep(HOUR).await;
            let consumer = Consumer::from_store(inbox.clone()).until_drained();
            let drain = consumer.run_parallel(Routes::new(()).on("orders", note));
            timeout(MINUTE, Box::pin(drain)).await.unwrap().unwrap();
        }
    };
    assert_eq!(warnings("code=schedule_undeclared", Box::pin(a_month)).await.len(), 1);
    let (listed, count) = (inbox.timers(9, 9).await.unwrap(), effects(&inbox).len());
    assert!(listed[0].error.contains("declares") && count == 0, "{listed:?}");

    deploy(&inbox, Some(&schedule), MINUTE).await;
    let missed: Vec<u64> = (1..=30 * 24).map(|hours| hours * 60).collect();
    assert_eq!(minutes(&inbox, hour)[..missed.len()], missed);
}

#[tokio::test(start_paused = true)]
async fn cancel_only_skips_a_run_if_the_schedule_returns_within_an_hour() {
    let (inbox, hour) = at_ten_past().await;
    let schedule = Schedule::every("report", HOUR).unwrap();
    deploy(&inbox, Some(&schedule), MINUTE).await;
    deploy(&inbox, None, 2 * HOUR).await;
    let canceled = inbox.request_timer("report", TimerRequest::Cancel).await;
    assert!(canceled.unwrap().is_some());
    deploy(&inbox, None, 55 * MINUTE).await;
    deploy(&inbox, Some(&schedule), MINUTE).await;
    assert_eq!(minutes(&inbox, hour), [120, 180]);
}

#[tokio::test(start_paused = true)]
async fn two_versions_with_different_times_lose_no_run() {
    let (inbox, hour) = at_ten_past().await;
    let [old, new] = [15, 12].map(|minutes| Schedule::every("report", minutes * MINUTE).unwrap());
    let later = async {
        sleep(20 * SECOND).await;
        deploy(&inbox, Some(&new), 22 * MINUTE).await;
    };
    tokio::join!(deploy(&inbox, Some(&old), 22 * MINUTE), later);
    assert_eq!(minutes(&inbox, hour), [12, 15, 24, 30]);
}

#[tokio::test(start_paused = true)]
async fn operator_adds_a_run_and_skips_one() {
    let (inbox, hour) = at_ten_past().await;
    let schedule = Schedule::every("report", 20 * MINUTE).unwrap();
    for request in [TimerRequest::Run, TimerRequest::Cancel] {
        deploy(&inbox, Some(&schedule), MINUTE).await;
        inbox.request_timer("report", request).await.unwrap().unwrap();
    }
    deploy(&inbox, Some(&schedule), 30 * MINUTE).await;
    assert_eq!(minutes(&inbox, hour), [11, 40]);
}

#[tokio::test(start_paused = true)]
async fn each_skipped_time_is_logged() {
    let (inbox, _) = at_ten_past().await;
    let schedule = Schedule::every("report", 20 * MINUTE).unwrap().missed(Missed::Skip);
    deploy(&inbox, Some(&schedule), MINUTE).await;
    sleep(HOUR).await;
    let skipped = events(
        Level::WARN,
        "code=schedule_runs_skipped",
        deploy(&inbox, Some(&schedule), MINUTE),
    )
    .await;
    assert!(matches!(&skipped[..], [only] if only["times"] == "3"), "{skipped:?}");
}

#[tokio::test(start_paused = true)]
async fn one_consumer_with_the_schedule_is_enough() {
    let (inbox, _) = at_ten_past().await;
    let schedule = Schedule::every("report", SECOND).unwrap().missed(Missed::Skip);
    let run = async |schedule: Option<Schedule>| {
        let consumer = process(&inbox, &MemoryBroker::new()).until(sleep(20 * SECOND + SECOND / 2));
        let consumer = schedule.into_iter().fold(consumer, Consumer::schedule);
        consumer.run_parallel(Routes::new(()).on("report", note)).await.unwrap();
    };
    tokio::join!(run(None), run(None), run(None), run(None), run(Some(schedule)));
    assert_eq!(effects(&inbox).len(), 20);
}

#[tokio::test(start_paused = true)]
async fn times_that_an_outage_has_missed_outlast_a_deployment_with_other_times() {
    let (inbox, hour) = at_ten_past().await;
    let every = |minutes| Schedule::every("report", minutes * MINUTE).unwrap();
    deploy(&inbox, Some(&every(20)), MINUTE).await;
    sleep(HOUR).await;
    deploy(&inbox, Some(&every(15)), 25 * MINUTE).await;
    assert_eq!(minutes(&inbox, hour), [20, 40, 60, 75, 90]);
}

#[tokio::test(start_paused = true)]
async fn rollback_after_a_short_outage_keeps_the_time_of_the_version_before_it() {
    let (inbox, hour) = at_ten_past().await;
    let every = |period| Schedule::every("report", period).unwrap().missed(Missed::RunAll);
    deploy(&inbox, Some(&every(HOUR)), 45 * SECOND).await;
    deploy(&inbox, Some(&every(MINUTE)), 10 * SECOND).await;
    sleep(10 * SECOND).await;
    deploy(&inbox, Some(&every(HOUR)), 10 * SECOND).await;
    assert_eq!(minutes(&inbox, hour), [11]);
}

#[tokio::test(start_paused = true)]
async fn shutdown_during_a_commit_still_reports_the_skipped_runs() {
    struct SlowAnswers;

    impl<S: Sync> Hook<S> for SlowAnswers {
        async fn around<T: Send>(&self, _: &S, call: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
            let answer = work.await;
            if call.kind == CallKind::Commit {
                sleep(2 * SECOND).await;
            }
            answer
        }
    }

    let (inbox, _) = at_ten_past().await;
    let schedule = Schedule::every("report", MINUTE).unwrap().missed(Missed::Skip);
    deploy(&inbox, Some(&schedule), SECOND).await;
    sleep(10 * MINUTE).await;
    let (store, hook) = (inbox.store().clone(), SlowAnswers);
    let consumer = Consumer::from_store(Inbox::new(Hooked { store, hook }, "billing").unwrap());
    let run = async {
        let routes = Routes::new(()).schedule(schedule, note);
        consumer.until(sleep(SECOND)).run_parallel(routes).await.unwrap();
    };
    assert_eq!(warnings("code=schedule_runs_skipped", run).await.len(), 1);
}

/// Runs a process that lists these of the shards, with a run in every minute.
async fn with_shards(shards: &[Billing], order: &[usize], time: Duration) {
    let listed: Vec<Billing> = order.iter().map(|place| shards[*place].clone()).collect();
    let consumer = Consumer::from_store(listed[0].clone()).sharded(listed, |_| 0);
    let schedule = Schedule::every("report", MINUTE).unwrap().missed(Missed::RunAll);
    let routes = Routes::new(()).schedule(schedule, note);
    consumer.until(sleep(time)).run_parallel(routes).await.unwrap();
}

/// Returns three shards whose clocks show ten and a half minutes past an hour, and that hour.
async fn three_shards() -> ([Billing; 3], SystemTime) {
    let (first, hour) = at_ten_past().await;
    let shards = [first, billing(), billing()];
    for shard in &shards {
        shard.store().set_clock(hour + 10 * MINUTE + 30 * SECOND);
    }
    (shards, hour)
}

fn minutes_of_all(shards: &[Billing], hour: SystemTime) -> Vec<u64> {
    let mut all: Vec<u64> = shards.iter().flat_map(|shard| minutes(shard, hour)).collect();
    all.sort_unstable();
    all
}

#[tokio::test(start_paused = true)]
async fn shards_in_different_orders_share_one_schedule() {
    let (shards, hour) = three_shards().await;
    tokio::join!(
        with_shards(&shards, &[0, 1], 7 * MINUTE),
        with_shards(&shards, &[1, 0], 7 * MINUTE)
    );
    assert_eq!(minutes_of_all(&shards, hour), [11, 12, 13, 14, 15, 16, 17]);
}

/// Each deployment runs beside the one before it for two minutes. A removed shard can come back with its old rows.
#[tokio::test(start_paused = true)]
async fn deployment_of_other_shards_repeats_and_loses_no_run() {
    let lists: [&[usize]; 7] = [&[0], &[1], &[0, 1], &[1, 0], &[2, 1], &[2, 0], &[2, 1, 0]];
    // Without a shard in common, they are different databases.
    let may_follow = |list: &[usize], next: &[usize]| list.iter().any(|place| next.contains(place));
    for first in lists {
        for second in lists.into_iter().filter(|second| may_follow(first, second)) {
            for third in lists.into_iter().filter(|third| may_follow(second, third)) {
                let (shards, hour) = three_shards().await;
                let deploy = async |place: u32, list| {
                    sleep(place * 3 * MINUTE).await;
                    with_shards(&shards, list, 5 * MINUTE).await;
                };
                tokio::join!(deploy(0, first), deploy(1, second), deploy(2, third));
                let (found, expected) = (minutes_of_all(&shards, hour), (11..=21).collect::<Vec<_>>());
                assert_eq!(found, expected, "{first:?}, {second:?}, {third:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn former_home_that_comes_back_repeats_no_run() {
    let histories: [[&[usize]; 4]; 2] = [[&[0, 1], &[1], &[0, 1], &[0]], [&[0, 1], &[2, 1], &[0, 2], &[1, 0]]];
    for lists in histories {
        let (shards, hour) = three_shards().await;
        for list in lists {
            with_shards(&shards, list, 2 * MINUTE).await;
        }
        assert_eq!(minutes_of_all(&shards, hour), [11, 12, 13, 14, 15, 16, 17, 18]);
    }
}

/// Refuses all requests during this time.
#[derive(Clone)]
pub(crate) struct Unreachable(pub(crate) Range<Instant>);

impl<S: Sync> Hook<S> for Unreachable {
    async fn around<T: Send>(&self, _: &S, _: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        if self.0.contains(&Instant::now()) {
            return Err(Error::new(ErrorKind::Unavailable, "test: the shard cannot be reached"));
        }
        work.await
    }
}

/// Runs a process with two shards for five minutes. It cannot reach the second one in the second and third minute.
async fn with_unreachable_shard(shards: &[Billing]) {
    let now = Instant::now();
    let connect = |(shard, time): (&Billing, Range<Instant>)| {
        let (store, hook) = (shard.store().clone(), Unreachable(time));
        Inbox::new(Hooked { store, hook }, "billing").unwrap()
    };
    let outages = [now..now, now + MINUTE..now + 3 * MINUTE];
    let listed: Vec<_> = shards.iter().zip(outages).map(connect).collect();
    let consumer = Consumer::from_store(listed[0].clone()).sharded(listed, |_| 0);
    let schedule = Schedule::every("report", MINUTE).unwrap().missed(Missed::RunAll);
    let routes = Routes::new(()).schedule(schedule, note);
    consumer.until(sleep(5 * MINUTE)).run_parallel(routes).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn schedule_waits_for_a_shard_that_is_down_and_says_so() {
    let (shards, hour) = three_shards().await;
    let logged = warnings("code=schedules_wait_for_shard", with_unreachable_shard(&shards)).await;
    assert_eq!(logged.len(), 1);
    assert_eq!(minutes_of_all(&shards, hour), [11, 12, 13, 14, 15]);
}

#[tokio::test(start_paused = true)]
async fn long_outage_of_another_shard_removes_no_schedule() {
    let ((shards, hour), now) = (three_shards().await, Instant::now());
    let connect = |(shard, time): (&Billing, Range<Instant>)| {
        let (store, hook) = (shard.store().clone(), Unreachable(time));
        Inbox::new(Hooked { store, hook }, "billing").unwrap()
    };
    let outages = [now..now, now + MINUTE..now + 80 * MINUTE];
    let listed: Vec<_> = shards.iter().zip(outages).map(connect).collect();
    let start = |routes, minutes| {
        let consumer = Consumer::from_store(listed[0].clone()).sharded(listed.clone(), |_| 0);
        consumer
            .poll_interval(10 * SECOND)
            .until(sleep(minutes * MINUTE))
            .run_parallel(routes)
    };
    let declaring = || Routes::new(()).schedule(Schedule::every("report", 20 * MINUTE).unwrap(), note);
    start(declaring(), 1).await.unwrap();
    start(Routes::new(()).on("report", note), 80).await.unwrap();
    start(declaring(), 1).await.unwrap();
    assert_eq!(minutes_of_all(&shards, hour), [20, 40, 60, 80]);
}

#[tokio::test(start_paused = true)]
async fn process_that_cannot_reach_the_new_home_repeats_no_run() {
    let (shards, hour) = three_shards().await;
    let removal = async {
        sleep(70 * SECOND).await;
        with_shards(&shards, &[1], 3 * MINUTE).await;
    };
    tokio::join!(with_unreachable_shard(&shards), removal);
    assert_eq!(minutes_of_all(&shards, hour), [11, 12, 13, 14, 15]);
}

#[tokio::test(start_paused = true)]
async fn home_is_marked_again_after_a_restore_and_a_move_is_reported() {
    let (shards, _) = three_shards().await;
    let backup = shards[0].store().backup();
    let restore = async {
        sleep(SECOND * 5 / 2).await;
        shards[0].store().restore(&backup);
    };
    tokio::join!(with_shards(&shards, &[0], 2 * MINUTE), restore);
    with_shards(&shards, &[1, 0], 2 * MINUTE).await;
    assert!(effects(&shards[1]).is_empty());

    let removal = async {
        let later = async {
            sleep(MINUTE).await;
            with_shards(&shards, &[1], MINUTE).await;
        };
        tokio::join!(with_shards(&shards, &[0, 1], 2 * MINUTE), later);
    };
    assert_eq!(warnings("code=schedule_shard_changed", removal).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn slow_or_failing_handler_leaves_at_most_one_run_waiting() {
    async fn slow(_: &mut Tx, _: SystemTime) -> Result<(), BoxError> {
        sleep(3 * SECOND).await;
        Ok(())
    }
    async fn failing(_: &mut Tx, _: SystemTime) -> Result<(), BoxError> {
        Err("the service is down".into())
    }
    let schedule = Schedule::every("refresh", SECOND)
        .unwrap()
        .missed(Missed::RunLast)
        .at_most_one_waiting();
    for routes in [
        Routes::new(()).schedule(schedule.clone(), slow),
        Routes::new(()).schedule(schedule, failing),
    ] {
        let inbox = billing();
        let watch = async {
            let mut most = 0;
            for _ in 0..100 {
                sleep(SECOND / 3).await;
                most = most.max(inbox.schedule_runs(&["refresh"], 99).await.unwrap()[0].unfinished);
            }
            assert!((1..=2).contains(&most), "{most} runs are running or waiting");
        };
        let consumer = process(&inbox, &MemoryBroker::new()).until(sleep(35 * SECOND));
        tokio::join!(consumer.run_parallel(routes), watch).0.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn pause_of_the_timers_stops_no_other_message() {
    let ((inbox, hour), broker) = (at_ten_past().await, MemoryBroker::new());
    let mut tx = inbox.store().begin().await.unwrap();
    let timer = Timer::new("remind", "")
        .unwrap()
        .id("remind")
        .subject("remind")
        .at(hour + 12 * MINUTE);
    inbox.set_timer(&mut tx, timer).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    assert!(inbox.pause_timers().await.unwrap() && inbox.paused_since().await.unwrap().is_none());
    broker.publish("orders", "order", "");

    let schedule = Schedule::every("report", 15 * MINUTE).unwrap();
    let routes = Routes::new(())
        .schedule(schedule, note)
        .on("remind", note)
        .ignore("orders");
    let consumer = process(&inbox, &broker).until(sleep(26 * MINUTE));
    let operator = async {
        sleep(25 * MINUTE).await;
        assert_eq!((broker.unacknowledged(), effects(&inbox).len()), (0, 0));
        assert!(
            inbox
                .check()
                .await
                .unwrap()
                .to_string()
                .contains("`inbox timers resume`")
        );
        assert!(inbox.resume_timers().await.unwrap());
    };
    let both = async {
        tokio::join!(consumer.run_parallel(routes), operator).0.unwrap();
    };
    assert_eq!(warnings("code=timers_paused", Box::pin(both)).await.len(), 1);
    let mut found = minutes(&inbox, hour);
    found.sort_unstable();
    assert_eq!(found, [12, 15, 30]);
}

#[tokio::test]
async fn invalid_schedules_are_refused() {
    for (name, interval) in [
        (" ", SECOND),
        ("a", Duration::ZERO),
        ("a", Duration::from_micros(1_500)),
    ] {
        assert_eq!(
            Schedule::every(name, interval).unwrap_err().kind(),
            ErrorKind::InvalidInput
        );
    }
    let schedule = Schedule::every("a", SECOND).unwrap();
    let twice = process(&billing(), &MemoryBroker::new()).schedule(schedule.clone());
    let refused = twice.run_parallel(Routes::new(()).schedule(schedule, note)).await;
    assert!(refused.unwrap_err().to_string().contains("declared twice"));
}

#[cfg(feature = "cron")]
mod cron {
    use inbox_consumer::TestKit;
    use inbox_core::for_consumers::timers::{Content, Slot};
    use inbox_core::{Inbox, Message, NewMessage, Pending, Timer};

    use super::*;

    /// Returns the runs in Berlin, from a time in UTC.
    async fn runs(expression: &str, start: &str, hours: u32) -> Vec<String> {
        let (inbox, schedule) = (billing(), Schedule::cron("job", expression, "Europe/Berlin").unwrap());
        let kit = TestKit::new(&inbox, Routes::new(()).schedule(schedule, note));
        let kit = kit.starting_at(humantime::parse_rfc3339(&format!("{start}:00Z")).unwrap());
        assert_eq!(kit.advance(hours * HOUR).await.unwrap().failed, 0);
        effects(&inbox).iter().map(|time| time[5..16].to_owned()).collect()
    }

    #[tokio::test]
    async fn fixed_time_runs_once_per_day_when_the_clocks_change() {
        let spring = runs("30 2 * * *", "2027-03-27T00:00", 72).await;
        assert_eq!(spring, ["03-27T01:30", "03-28T01:00", "03-29T00:30"]);
        let autumn = runs("30 2 * * *", "2027-10-30T00:00", 72).await;
        assert_eq!(autumn, ["10-30T00:30", "10-31T00:30", "11-01T01:30"]);
    }

    #[tokio::test]
    async fn hourly_time_runs_each_hour_when_the_clocks_change() {
        for day in ["03-28", "10-31"] {
            let found = runs("30 * * * *", &format!("2027-{day}T00:00"), 3).await;
            assert_eq!(found, [0, 1, 2].map(|hour| format!("{day}T0{hour}:30")));
        }
    }

    #[tokio::test]
    async fn day_31_leaves_short_months_out_and_the_last_day_does_not() {
        let days = async |day: &str| {
            let found = runs(&format!("0 12 {day} * *"), "2028-01-01T00:00", 125 * 24).await;
            found.iter().map(|time| time[..5].to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(days("31").await, ["01-31", "03-31"]);
        assert_eq!(days("L").await, ["01-31", "02-29", "03-31", "04-30"]);
    }

    #[tokio::test]
    async fn steps_from_a_start_and_ranges_that_wrap_around_mean_what_they_say() {
        for (typed, standard, hours) in [
            ("0/15 * * * *", "*/15 * * * *", 2),
            ("5/20 * * * *", "5,25,45 * * * *", 2),
            ("0 22-2 * * *", "0 0,1,2,22,23 * * *", 48),
            ("0 3 * * fri-mon", "0 3 * * 0,1,5,6", 8 * 24),
            ("0 0 3 ? * SAT-TUE", "0 3 * * 0,1,2,6", 8 * 24),
            ("0 3 1 NOV-FEB *", "0 3 1 1,2,11,12 *", 365 * 24),
        ] {
            let expected = runs(standard, "2027-01-01T12:00", hours).await;
            assert!(expected.len() >= 4, "{standard}");
            assert_eq!(runs(typed, "2027-01-01T12:00", hours).await, expected, "{typed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn doubtful_expression_keeps_its_times_and_warns() {
        for (expression, same_as, advice) in [
            ("*/90 * * * *", "0 * * * *", Some("Schedule::every")),
            ("0 */36 * * *", "0 0 * * *", Some("Schedule::every")),
            ("0 15 10 ? * 6L", "15 10 * * SATL", Some("Quartz")),
            ("0 3 1 * MON", "0 3 1 * 1", Some("write +")),
            ("0 3 1-7 * +MON", "0 3 * * MON#1", None),
            ("0 15 10 ? * FRIL", "15 10 * * 5L", None),
            ("0 */6 */2 * *", "0 0,6,12,18 1-31/2 * *", None),
        ] {
            let hours = if expression.starts_with('*') { 4 } else { 7 * 24 };
            let expected = runs(same_as, "2027-01-27T12:00", hours).await;
            assert!(!expected.is_empty(), "{same_as}");
            assert_eq!(
                runs(expression, "2027-01-27T12:00", hours).await,
                expected,
                "{expression}"
            );
            let schedule = Schedule::cron("job", expression, "UTC").unwrap();
            let logged = warnings(
                "code=cron_expression_ambiguous",
                deploy(&billing(), Some(&schedule), SECOND),
            )
            .await;
            assert_eq!(logged.len(), if advice.is_some() { 2 } else { 0 }, "{expression}");
            assert!(
                logged
                    .iter()
                    .all(|line| advice.is_some_and(|advice| line.contains(advice))),
                "{logged:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn daily_run_that_was_missed_happens_although_its_time_has_moved() {
        let (inbox, _) = at_ten_past().await;
        inbox
            .store()
            .set_clock(humantime::parse_rfc3339("2027-01-01T12:00:00Z").unwrap());
        let daily = |expression| Schedule::cron("job", expression, "UTC").unwrap();
        deploy(&inbox, Some(&daily("0 3 * * *")), MINUTE).await;
        sleep(48 * HOUR).await;
        deploy(&inbox, Some(&daily("0 2 * * *")), MINUTE).await;
        assert_eq!(effects(&inbox), ["2027-01-02T03:00:00Z", "2027-01-03T03:00:00Z"]);
    }

    /// Returns a daily expression with this many bytes.
    fn padded(bytes: usize) -> String {
        format!("{:<1$}3 * * *", 0, bytes - 7)
    }

    #[test]
    fn expression_above_the_limit_is_rejected() {
        assert!(Schedule::cron("job", &padded(4_096), "UTC").is_ok());
        let error = Schedule::cron("job", &padded(4_097), "UTC").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        let text = error.to_string();
        assert!(text.contains("longer than 4096 bytes") && text.len() < 300, "{text}");
    }

    #[tokio::test(start_paused = true)]
    async fn stored_expression_above_the_limit_keeps_its_missed_runs() {
        let inbox = billing();
        let time = |text| humantime::parse_rfc3339(text).unwrap();
        inbox.store().set_clock(time("2027-01-01T12:00:00Z"));
        let daily = |expression| Schedule::cron("job", expression, "UTC").unwrap();
        deploy(&inbox, Some(&daily("0 3 * * *")), MINUTE).await;

        let (store, key) = (inbox.store(), Slot::of_schedule(inbox.group(), "job").unwrap());
        let mut slot = Slot::read(&store.find_pending(&key).await.unwrap().unwrap()).unwrap();
        let Content::Schedule(stored) = &mut slot.content else {
            panic!("{slot:?}");
        };
        stored.rule = format!("{} in UTC", padded(5_000));
        let due = slot.content.due();
        let mut tx = store.begin().await.unwrap();
        store
            .replace(&mut tx, &key, Some((&slot.into_row(&key), due)))
            .await
            .unwrap();
        store.commit(tx).await.unwrap();

        sleep(48 * HOUR).await;
        deploy(&inbox, Some(&daily("0 2 * * *")), MINUTE).await;
        assert_eq!(effects(&inbox), ["2027-01-02T03:00:00Z", "2027-01-03T03:00:00Z"]);
    }

    #[test]
    fn invalid_expression_says_what_is_wrong() {
        for (expression, zone, text) in [
            ("61 * * * *", "UTC", "write minute, hour"),
            ("daily at three", "UTC", "write minute, hour"),
            ("", "UTC", "write minute, hour"),
            ("0 0 30 2 *", "UTC", "never matches"),
            ("0 3 * * *", "Europe/Bonn", "Europe/Berlin"),
            ("0 3 L-1 * *", "UTC", "write L for the last day"),
            ("0 22-4/2 * * *", "UTC", "list its values"),
            ("0/90 * * * *", "UTC", "use `Schedule::every`"),
            ("0 0/15 * ? * 2-6", "UTC", "write the weekday's name"),
            ("0 0 12 * * ? *", "UTC", "no year"),
            ("0 99-2 * * *", "UTC", "write minute, hour"),
        ] {
            let error = Schedule::cron("job", expression, zone).unwrap_err();
            assert!(
                error.kind() == ErrorKind::InvalidInput && error.to_string().contains(text),
                "{error}"
            );
        }
    }

    #[tokio::test]
    async fn kit_checks_a_year_of_monthly_renewals() {
        async fn renew(tx: &mut Tx, _: String, inbox: &Billing, message: &Message) -> Result<(), BoxError> {
            let next = Timer::new("renew", "")?.subject("renew").after(30 * 24 * HOUR);
            inbox.set_timer(tx, next).await?;
            note(tx, message.due_at().unwrap_or(SystemTime::UNIX_EPOCH)).await
        }
        assert_eq!(runs("0 3 1 * *", "2027-01-01T12:00", 365 * 24).await.len(), 12);

        let inbox = billing();
        let kit = TestKit::new(&inbox, Routes::new(Inbox::clone(&inbox)).on("renew", renew));
        let kit = kit.starting_at(SystemTime::UNIX_EPOCH);
        assert_eq!(
            kit.deliver_now([NewMessage::new("1", "").unwrap().subject("renew")])
                .await
                .unwrap()
                .failed,
            0
        );
        assert_eq!(kit.advance(29 * 24 * HOUR).await.unwrap().failed, 0);
        assert_eq!(effects(&inbox).len(), 1);
        assert_eq!(kit.advance(336 * 24 * HOUR).await.unwrap().failed, 0);
        let expected = (0..=12).map(|month| month * 30 * 24 * 60).collect::<Vec<_>>();
        assert_eq!(minutes(&inbox, SystemTime::UNIX_EPOCH), expected);
    }
}
