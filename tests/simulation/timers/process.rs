//! [`Process`]: the real consumer, with the handlers of the simulated application.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_consumer::{Consumer, ConsumerCounts, MemoryBroker, Missed, Route, Routes, Schedule};
use inbox_core::{BoxError, Cancellation, EnqueueIn, Error, ErrorKind, Inbox, Message, Result, Timer};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::SECOND;
use crate::database::{Connected, Database, Effect, Link, Time, Tx, millis, pick, system_time, time_of};
use crate::history::{History, Life, Version};

pub(crate) const SCHEDULES: [(&str, Missed); 3] = [
    ("all", Missed::RunAll),
    ("last", Missed::RunLast),
    ("skip", Missed::Skip),
];

/// What all processes of a history share.
#[derive(Clone)]
pub(crate) struct Surroundings {
    pub(crate) database: Arc<Database>,
    pub(crate) broker: MemoryBroker,
    pub(crate) history: Arc<Mutex<History>>,
    /// Whether the limit counts a step, or the handler.
    pub(crate) has_step: bool,
}

pub(crate) struct Process {
    pub(crate) version: Version,
    /// Its place in the history.
    life: usize,
    link: Link,
    stop: CancellationToken,
    task: JoinHandle<Result<ConsumerCounts>>,
}

struct Application {
    around: Surroundings,
    shards: Vec<Connected>,
    rate: Option<u32>,
}

impl Process {
    pub(crate) fn start(around: &Surroundings, version: Version) -> Self {
        let (link, stop) = (Link::new(&around.database), CancellationToken::new());
        let mut shards = link.connect();
        let routes = routes(around, version, shards.clone());
        let (count, turned) = (shards.len(), fastrand::usize(..shards.len()));
        shards.rotate_left(turned);
        let mut consumer = Consumer::new(around.broker.clone(), shards[0].clone());
        if count > 1 {
            consumer = consumer.sharded(shards, move |message| {
                (shard_of(message, count) + count - turned) % count
            });
        }
        let consumer = consumer
            .in_order_of_keys()
            .attempts(1_000)
            .backoff(SECOND / 10, SECOND)
            .concurrency(4)
            .batch(pick(&[1, 4]))
            .poll_interval(pick(&[SECOND / 2, SECOND, 3 * SECOND]))
            .until(stop.clone().cancelled_owned());
        let mut history = around.history.lock();
        history.lives.push(Life {
            version,
            clock_at_start: around.database.now(),
            span: around.database.latest()..Time::MAX / 2,
        });
        Self {
            version,
            life: history.lives.len() - 1,
            link,
            stop,
            task: tokio::spawn(consumer.run_parallel(routes)),
        }
    }

    pub(crate) async fn end(self, around: &Surroundings, crashes: bool) {
        if crashes {
            around.history.lock().crashes.push(around.database.latest());
            self.link.cut();
            self.task.abort();
        }
        around.history.lock().lives[self.life].span.end = around.database.latest();
        self.stop.cancel();
        match self.task.await {
            Ok(result) => drop(result.unwrap()),
            Err(error) => assert!(error.is_cancelled(), "{error}"),
        }
        self.link.cut();
    }
}

/// The payload of a delivery is its number.
fn shard_of(message: &Message, shards: usize) -> usize {
    std::str::from_utf8(&message.payload).unwrap().parse::<usize>().unwrap() % shards
}

fn routes(around: &Surroundings, version: Version, shards: Vec<Connected>) -> Routes<Tx, Application> {
    let application = Application {
        around: around.clone(),
        shards,
        rate: version.rate,
    };
    let mut limited = Route::subject("limited");
    if let Some(rate) = version.rate {
        limited = limited.rate_limit(rate, 60 * SECOND);
    }
    let mut routes = Routes::new(application).on("timer", fire);
    routes = if around.has_step {
        routes.on_prepared(limited, call, note_call)
    } else {
        routes.on(limited, call_and_note)
    };
    for (name, missed) in SCHEDULES {
        routes = match version
            .period
            .map(|period| Duration::from_millis(period.unsigned_abs()))
        {
            Some(period) => routes.schedule(Schedule::every(name, period).unwrap().missed(missed), run),
            None => routes.on(name, run),
        };
    }
    routes
}

async fn call(_: String, application: &Application) -> Result<(), BoxError> {
    let mut history = application.around.history.lock();
    history.calls.push((Instant::now(), application.rate));
    if application.rate.is_some() && std::mem::take(&mut history.wants_hold) {
        return Err(Error::hold_back(1_000_000 * SECOND, "simulation: 429").into());
    }
    fail_sometimes()
}

async fn note_call(tx: &mut Tx, (): (), _: &Application, message: &Message) -> Result<(), BoxError> {
    write(tx, Effect::Call(message.original_id.clone()));
    Ok(())
}

async fn call_and_note(
    tx: &mut Tx,
    text: String,
    application: &Application,
    message: &Message,
) -> Result<(), BoxError> {
    call(text, application).await?;
    note_call(tx, (), application, message).await
}

async fn fire(tx: &mut Tx, name: String, application: &Application, message: &Message) -> Result<(), BoxError> {
    let (id, at) = (message.original_id.clone(), application.around.database.latest());
    write(tx, Effect::Fire { name, id, at });
    fail_sometimes()
}

/// The runs of one schedule set, move and cancel a few timers, which are due at about the times of later runs.
async fn run(tx: &mut Tx, time: SystemTime, application: &Application, message: &Message) -> Result<(), BoxError> {
    let (schedule, time) = (message.subject.clone(), time_of(time));
    if schedule == "all" {
        let name = format!("own-{}", fastrand::u8(..2));
        let due = application.around.database.now() + pick(&[3_900, 5_900, 9_900]) + fastrand::i64(0..200);
        let cancels = fastrand::u8(..3) == 0;
        // Only the store of the transaction accepts it.
        for shard in &application.shards {
            let changed = if cancels {
                cancel(shard, tx, &name).await
            } else {
                set(shard, tx, &name, due, None).await.map(drop)
            };
            match changed {
                Err(error) if error.kind() == ErrorKind::InvalidInput => {}
                changed => changed?,
            }
        }
    }
    write(tx, Effect::Run { schedule, time });
    sleep(millis(pick(&[5, 50, 500]))).await;
    fail_sometimes()
}

/// Returns the id of this setting.
pub(crate) async fn set<S: EnqueueIn<Tx>>(
    shard: &Inbox<S>,
    tx: &mut Tx,
    name: &str,
    due: Time,
    key: Option<&str>,
) -> Result<String> {
    let id = format!("{name}/{}", fastrand::u64(..));
    let timer = Timer::new(name, name)?.id(&id).subject("timer").at(system_time(due));
    shard
        .set_timer(tx, key.into_iter().fold(timer, Timer::ordering_key))
        .await?;
    write(
        tx,
        Effect::Set {
            name: name.into(),
            id: id.clone(),
            due,
        },
    );
    Ok(id)
}

async fn cancel(shard: &Connected, tx: &mut Tx, name: &str) -> Result<()> {
    let was_found = shard.cancel_timer(tx, name).await? != Cancellation::NotFound;
    write(
        tx,
        Effect::Cancel {
            name: name.into(),
            was_found,
        },
    );
    Ok(())
}

fn write(tx: &mut Tx, effect: Effect) {
    tx.apply(|effects| effects.push(effect));
}

fn fail_sometimes() -> Result<(), BoxError> {
    if fastrand::u8(..20) == 0 {
        return Err("simulation: an attempt fails".into());
    }
    Ok(())
}
