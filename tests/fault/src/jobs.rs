//! The routes of an ordered group in a run with `--jobs`.
//!
//! Each message only enqueues a job with its ordering key, and the job writes the effect. The jobs of one key have random
//! priorities and limits, so they wait in different lanes. The usual check reports one that is lost, repeated or overtaken.

use std::sync::Arc;
use std::time::Duration;

use inbox::{BoxError, Inbox, Message, NewMessage, Priority, Route, Routes};

use crate::handler::{Handler, key_of};
use crate::ledger::Ledger;

const SUBJECTS: [&str; 3] = ["jobs.plain", "jobs.capped", "jobs.throttled"];

pub(crate) struct State<S> {
    handler: Arc<Handler<S>>,
    /// One per shard.
    inboxes: Vec<Inbox<S>>,
}

/// `rate` is the number of messages per second. A third of the jobs may run at half that rate, so each fault leaves a
/// backlog.
pub(crate) fn routes<S: Ledger>(
    handler: Arc<Handler<S>>,
    inboxes: Vec<Inbox<S>>,
    rate: u32,
) -> Routes<S::Tx, State<S>> {
    let [plain, capped, throttled] = SUBJECTS.map(Route::subject);
    Routes::new(State { handler, inboxes })
        .on(plain, handle::<S>)
        .on(capped.concurrency(1), handle::<S>)
        .on(throttled.rate_limit(rate, Duration::from_secs(2)), handle::<S>)
        .on(">", enqueue::<S>)
}

async fn enqueue<S: Ledger>(tx: &mut S::Tx, (): (), state: &State<S>, message: &Message) -> Result<(), BoxError> {
    let key = key_of(message);
    // A new id in each attempt, so that the store cannot hide a repetition.
    let job = NewMessage::new(format!("job-{}", fastrand::u64(..)), message.payload.clone())?
        .subject(SUBJECTS[fastrand::usize(..SUBJECTS.len())])
        .priority(Priority::ALL[fastrand::usize(..Priority::ALL.len())])
        .ordering_key(key.to_string());
    state.inboxes[usize::from(key) % state.inboxes.len()]
        .enqueue(tx, job)
        .await?;
    Ok(())
}

async fn handle<S: Ledger>(tx: &mut S::Tx, (): (), state: &State<S>, message: &Message) -> Result<(), BoxError> {
    state.handler.handle(tx, message).await
}
