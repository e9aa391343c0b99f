//! Recurring messages.

use std::time::{Duration, SystemTime};

use inbox_consumer::{MemoryBroker, Missed, Routes, Schedule};
use inbox_core::operators::TimerRequest;
use inbox_core::{BoxError, Checkpoints, ErrorKind};
use tokio::time::sleep;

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

    deploy(&inbox, None, 90 * MINUTE).await;
    assert_eq!(minutes(&inbox, hour), [12, 16]);
    assert_nothing_is_left(&inbox).await;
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
    use inbox_core::{Inbox, Message, NewMessage, Timer};

    use super::*;

    /// Returns the runs in Berlin, from a time in UTC.
    async fn runs(expression: &str, start: &str, hours: u32) -> Vec<String> {
        let (inbox, schedule) = (billing(), Schedule::cron("job", expression, "Europe/Berlin").unwrap());
        let kit = TestKit::new(&inbox, Routes::new(()).schedule(schedule, note));
        let kit = kit.starting_at(humantime::parse_rfc3339(&format!("{start}:00Z")).unwrap());
        kit.advance(hours * HOUR).await.unwrap();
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

    #[test]
    fn invalid_expression_says_what_is_wrong() {
        for (expression, zone, text) in [
            ("61 * * * *", "UTC", "write minute, hour"),
            ("daily at three", "UTC", "write minute, hour"),
            ("", "UTC", "write minute, hour"),
            ("0 0 30 2 *", "UTC", "never matches"),
            ("0 3 * * *", "Europe/Bonn", "Europe/Berlin"),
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
        kit.deliver_now([NewMessage::new("1", "").unwrap().subject("renew")])
            .await
            .unwrap();
        kit.advance(29 * 24 * HOUR).await.unwrap();
        assert_eq!(effects(&inbox).len(), 1);
        kit.advance(336 * 24 * HOUR).await.unwrap();
        let expected = (0..=12).map(|month| month * 30 * 24 * 60).collect::<Vec<_>>();
        assert_eq!(minutes(&inbox, SystemTime::UNIX_EPOCH), expected);
    }
}
