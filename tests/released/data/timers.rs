//! What `write_timers.rs` stores, and `check_timers.rs` expects. This file also compiles with the commit 84f0403.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use inbox_consumer::{Consumer, Route, Routes, Schedule};
use inbox_core::{BoxError, Error, Inbox, Message, Transactions};

pub(crate) const TIMERS: &str = "timers";
pub(crate) const SCHEDULES: &str = "schedules";
pub(crate) const LIMITS: &str = "limits";

pub(crate) const PAYLOAD: &[u8] = b"\x00\xff17";
pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// The delay of one timer, and the length of the hold.
pub(crate) const LONG: Duration = Duration::from_secs(360 * 24 * 3600);

/// The first message has used up the limit of its route, and the others wait in the store.
pub(crate) const LIMITED: [&str; 3] = ["limited-0", "limited-1", "limited-2"];

/// The start of the year 2020.
pub(crate) fn past() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_577_836_800)
}

/// The start of the year 2100.
pub(crate) fn future() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(4_102_444_800)
}

/// The messages for which a handler was called.
#[derive(Clone, Default)]
pub(crate) struct Calls(Arc<Mutex<Vec<Message>>>);

impl Calls {
    pub(crate) fn of(&self, subject: &str) -> Vec<Message> {
        let calls = self.0.lock().unwrap();
        calls.iter().filter(|call| call.subject == subject).cloned().collect()
    }
}

async fn handle<Tx>(_: &mut Tx, _: Vec<u8>, calls: &Calls, message: &Message) -> Result<(), BoxError> {
    calls.0.lock().unwrap().push(message.clone());
    match message.original_id.as_str() {
        "poison-id" => Err(Error::poison("no such order").into()),
        "refused" => Err(Error::hold_back(LONG, "too many requests").into()),
        _ => Ok(()),
    }
}

pub(crate) fn timer_routes<Tx: Send + 'static>(calls: &Calls) -> Routes<Tx, Calls> {
    Routes::new(calls.clone()).on("remind", handle)
}

pub(crate) fn schedule_routes<Tx: Send + 'static>(calls: &Calls) -> Routes<Tx, Calls> {
    let leap_day = Schedule::cron("leap-day", "0 3 29 2 *", "Europe/Berlin").unwrap();
    Routes::new(calls.clone())
        .schedule(Schedule::every("tick", SECOND).unwrap(), handle)
        .schedule(leap_day, handle)
}

/// Each limited route runs once per `period`.
pub(crate) fn limited_routes<Tx: Send + 'static>(calls: &Calls, period: Duration) -> Routes<Tx, Calls> {
    Routes::new(calls.clone())
        .on(Route::subject("limited").rate_limit(1, period), handle)
        .on(Route::subject("held").rate_limit(1, period), handle)
}

/// Runs a consumer without a broker until the condition holds.
pub(crate) async fn consume<S: Transactions>(
    inbox: &Inbox<S>,
    routes: Routes<S::Tx, Calls>,
    mut is_done: impl AsyncFnMut() -> bool,
) {
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let consumer = Consumer::from_store(inbox.clone()).until(async { drop(stopped.await) });
    let watch = async {
        while !is_done().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        drop(stop);
        Ok(())
    };
    tokio::try_join!(Box::pin(consumer.run_parallel(routes)), watch).unwrap();
}
