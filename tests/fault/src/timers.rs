//! Schedules and timers beside the messages. Each run sets a timer, and moves or cancels that of the run before.

use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime};

use inbox::{BoxError, Cancellation, Consumer, Inbox, MemoryBroker, Message, Missed, Schedule, Timer};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::arguments::Arguments;
use crate::ledger::Ledger;
use crate::wait::{PATIENCE, insist};
use crate::workload::{Effect, Event, Group};

const SECOND: Duration = Duration::from_secs(1);

/// The subjects, and `cancelled`. An effect has the number of its run, and the place of its kind.
const KINDS: [&str; 6] = ["all", "last", "skip", "fired", "cancelled", "moved"];

/// The interval of the schedules. A machine that needs a low rate of messages also needs fewer runs.
pub(crate) fn period(arguments: &Arguments) -> Duration {
    Duration::from_secs(10_u64.div_ceil(arguments.rate.get().into()))
}

/// Runs the consumer of one process, which also purges the records of recent runs.
pub(crate) async fn consume<S: Ledger>(
    store: S,
    period: Duration,
    shutdown: CancellationToken,
) -> Result<(), BoxError> {
    let inbox = Inbox::new(store, Group::Timers.name())?;
    let mut consumer = Consumer::new(MemoryBroker::new(), inbox.clone());
    for (name, missed) in KINDS.into_iter().zip([Missed::RunAll, Missed::RunLast, Missed::Skip]) {
        consumer = consumer.schedule(Schedule::every(name, period)?.missed(missed));
    }
    let consumer = consumer.concurrency(1).attempts(1_000).backoff(SECOND / 50, SECOND / 2);
    let purge = async {
        loop {
            sleep(5 * SECOND).await;
            let _ = inbox.purge(2 * SECOND).await;
        }
    };
    let run = consumer.until(shutdown.cancelled_owned());
    tokio::select! {
        ended = run.run(async |tx, message| handle(&inbox, period, tx, message).await) => Ok(ended.map(drop)?),
        never = purge => never,
    }
}

async fn handle<S: Ledger>(
    inbox: &Inbox<S>,
    period: Duration,
    tx: &mut S::Tx,
    message: &Message,
) -> Result<(), BoxError> {
    let run = match std::str::from_utf8(&message.payload)? {
        "" => inbox::to_ticks(message.due_at().ok_or("a run has no due time")?, period),
        text => text.parse()?,
    };
    tracing::info!(message.attempt, "handling {} of run-{run}", message.subject);
    append::<S>(tx, &message.subject, run).await?;
    if message.subject == "all" {
        let timer = |kind: &str, run: i64| {
            let timer = Timer::new(run.to_string(), run.to_string())?.id(format!("{kind} {run}"));
            Ok::<_, inbox::Error>(timer.subject(kind).after(period * fastrand::u32(500..1_000) / 1_000))
        };
        let previous = run - 1;
        match previous % 3 {
            0 => inbox.set_timer(tx, timer("moved", previous)?).await?,
            1 if inbox.cancel_timer(tx, &previous.to_string()).await? != Cancellation::NotFound => {
                append::<S>(tx, "cancelled", previous).await?;
            }
            _ => {}
        }
        inbox.set_timer(tx, timer("fired", run)?).await?;
    }
    // Gives faults and cancels a chance to meet an open transaction.
    sleep(Duration::from_millis(10)).await;
    Ok(())
}

async fn append<S: Ledger>(tx: &mut S::Tx, kind: &str, run: i64) -> Result<(), BoxError> {
    let place = KINDS
        .iter()
        .position(|known| *known == kind)
        .ok_or("an unknown subject")?;
    let event = Event {
        number: run,
        key: 0,
        luck: 0,
        invoice: place.try_into()?,
    };
    S::append(tx, Group::Timers, event).await
}

/// Waits until the runs up to now have their effects or stop catching up, and returns the violations that remain.
pub(crate) async fn check<S: Ledger>(store: &S, period: Duration) -> Result<Vec<String>, BoxError> {
    // A clock that was ahead has caused later runs. The newest lacks what its successor does.
    let so_far = insist(async || store.effects(Group::Timers).await).await?;
    let complete = so_far.iter().filter(|(_, kind)| *kind == 0).map(|(run, _)| run - 1);
    let last = complete.fold(inbox::to_ticks(SystemTime::now(), period), i64::max);
    let (mut fewest, mut progress) = (usize::MAX, Instant::now());
    loop {
        let effects = insist(async || store.effects(Group::Timers).await).await?;
        let violations = violations(&effects, last);
        if violations.len() < fewest {
            (fewest, progress) = (violations.len(), Instant::now());
        }
        if violations.is_empty() || progress.elapsed() > PATIENCE {
            let count = |place| effects.iter().filter(|(_, kind)| *kind == place).count();
            let counts = (0..).zip(KINDS).map(|(place, kind)| format!("{} {kind}", count(place)));
            println!("runs and timers: {}", counts.collect::<Vec<_>>().join(", "));
            return Ok(violations);
        }
        sleep(SECOND).await;
    }
}

fn violations(effects: &[Effect], last: i64) -> Vec<String> {
    let mut counts: HashMap<Effect, usize> = HashMap::new();
    for effect in effects {
        *counts.entry(*effect).or_default() += 1;
    }
    let runs = effects.iter().filter(|(_, kind)| *kind == 0).map(|(run, _)| *run);
    let wrong = |run: i64| {
        let found = [0, 1, 2, 3, 4, 5].map(|kind| counts.get(&(run, kind)).copied().unwrap_or(0));
        let is_right = matches!(
            (run % 3, found),
            (0, [1, 0..=1, 0..=1, 0..=1, 0, 1]) | (1, [1, 0..=1, 0..=1, 0, 1, 0]) | (1 | 2, [1, 0..=1, 0..=1, 1, 0, 0])
        );
        (!is_right).then(|| format!("run-{run} has the effects {found:?} of {KINDS:?}"))
    };
    (runs.min().unwrap_or(last).min(last)..=last)
        .filter_map(wrong)
        .collect()
}

#[test]
fn a_missing_or_repeated_run_and_a_cancelled_timer_that_fires_are_violations() {
    let right = [(1, 0), (1, 4), (2, 0), (2, 1), (2, 3)];
    assert_eq!(violations(&right, 2).len(), 0);
    assert_eq!(violations(&right, 3).len(), 1);
    for surplus in [(1, 0), (2, 1), (1, 3)] {
        assert_eq!(violations(&[&right[..], &[surplus]].concat(), 2).len(), 1);
    }
}
