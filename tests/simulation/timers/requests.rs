//! The laws of requested runs, with three processes that crash, fail and lose requests to the store.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use inbox_consumer::{Consumer, ConsumerCounts, Route, Routes};
use inbox_core::{BoxError, Result, Timer, Transactions};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::SECOND;
use crate::database::{Database, Effect, Link, Progress, Tx, millis, pick};
use crate::history::Verdict;

const NAMES: [&str; 3] = ["job-1", "job-2", "job-3"];

/// A step reads the database, and then takes up to this many milliseconds.
struct Application {
    database: Arc<Database>,
    longest_step: u64,
}

fn count(effects: &[Effect], name: &str) -> Progress {
    let mut progress = Progress::default();
    for effect in effects {
        match effect {
            Effect::Request(own) if own == name => progress.requests += 1,
            Effect::Served { name: own, .. } if own == name => progress.runs += 1,
            _ => {}
        }
    }
    progress
}

async fn step(name: String, application: &Application) -> Result<(String, Progress), BoxError> {
    let seen = application.database.shards[0]
        .store()
        .state(|effects| count(effects, &name));
    sleep(millis(application.longest_step)).await;
    if fastrand::u8(..8) == 0 {
        return Err("simulation: the step fails".into());
    }
    Ok((name, seen))
}

async fn finish(tx: &mut Tx, (name, seen): (String, Progress)) -> Result<(), BoxError> {
    sleep(millis(20)).await;
    tx.apply(move |effects| effects.push(Effect::Served { name, seen }));
    if fastrand::u8(..8) == 0 {
        return Err("simulation: the handler fails".into());
    }
    Ok(())
}

struct Process {
    link: Link,
    task: JoinHandle<Result<ConsumerCounts>>,
    has_cap: bool,
}

fn start(database: &Arc<Database>, longest_step: u64) -> Process {
    let link = Link::new(database);
    let consumer = Consumer::from_store(link.connect().remove(0))
        .attempts(1_000)
        .backoff(SECOND / 10, SECOND)
        .concurrency(pick(&[1, 4]))
        .poll_interval(pick(&[SECOND / 10, SECOND / 2, 3 * SECOND]));
    let application = Application {
        database: Arc::clone(database),
        longest_step,
    };
    let cap = pick(&[None, Some(1)]);
    let route = cap.into_iter().fold(Route::subject("job"), Route::concurrency);
    let routes = Routes::new(application).on_prepared(route, step, finish);
    Process {
        link,
        task: tokio::spawn(consumer.run_parallel(routes)),
        has_cap: cap.is_some(),
    }
}

/// The requests for `job-3` are all rolled back, and so are some others. A request can stay open across a whole run.
async fn keep_requesting(database: &Arc<Database>, longest_pause: u64) {
    let inbox = Link::new(database).connect().remove(0);
    let delay = pick(&[Duration::ZERO, Duration::ZERO, 2 * SECOND]);
    for _ in 0..fastrand::u32(1..30) {
        sleep(millis(longest_pause)).await;
        let name = pick(&NAMES);
        let request = async {
            let mut tx = inbox.store().begin().await?;
            let job = Timer::new(name, name)?.subject("job").after(delay);
            inbox.request_run(&mut tx, job).await?;
            tx.apply(move |effects| effects.push(Effect::Request(name.into())));
            sleep(millis(pick(&[0, 0, 3_000]))).await;
            if name == NAMES[2] || fastrand::u8(..5) == 0 {
                return inbox.store().rollback(tx).await;
            }
            inbox.store().commit(tx).await
        };
        // The effect says whether it has committed.
        let _ = request.await;
    }
}

pub(crate) async fn run() -> Verdict {
    let database = Arc::new(Database::new(1, pick(&[1, 10, 50])));
    let (longest_step, longest_pause) = (pick(&[10, 500, 5_000]), pick(&[0, 300, 4_000]));
    let mut processes: Vec<_> = (0..3).map(|_| start(&database, longest_step)).collect();
    let mut has_had_cap = false;
    let hazards = async {
        for _ in 0..fastrand::u32(..6) {
            sleep(millis(8_000)).await;
            if fastrand::bool() {
                database.storm_for(millis(10_000));
                continue;
            }
            let crashed = processes.swap_remove(fastrand::usize(..3));
            crashed.link.cut();
            crashed.task.abort();
            has_had_cap |= crashed.has_cap;
            processes.push(start(&database, longest_step));
        }
    };
    tokio::join!(
        hazards,
        join_all((0..3).map(|_| keep_requesting(&database, longest_pause)))
    );
    // This is a deployment that removes the cap. The guide says that its messages are then due within ten minutes.
    if has_had_cap && !processes.iter().any(|process| process.has_cap) {
        sleep(600 * SECOND).await;
    }
    sleep(180 * SECOND).await;
    assert!(processes.iter().all(|process| !process.task.is_finished()));
    judge(&database.shards[0].store().state(Clone::clone))
}

fn judge(effects: &[Effect]) -> Verdict {
    let mut verdict = Verdict::default();
    for name in NAMES {
        let of_run = |effect: &Effect| match effect {
            Effect::Served { name: own, seen } if own == name => Some(*seen),
            _ => None,
        };
        let (runs, all): (Vec<Progress>, _) = (effects.iter().filter_map(of_run).collect(), count(effects, name));
        let served = runs.last().map_or(0, |last| last.requests);
        verdict.demand("a run after the last request", served == all.requests, || {
            format!("the last run of {name} has seen {served} of {} requests", all.requests)
        });
        verdict.demand("no more runs than requests", all.runs <= all.requests, || {
            format!("{name} has {all:?}")
        });
        for (earlier, seen) in runs.iter().enumerate() {
            verdict.demand("one run at a time", seen.runs == earlier, || {
                format!(
                    "a run of {name} has started after {} others, and committed after {earlier}",
                    seen.runs
                )
            });
        }
    }
    verdict
}
