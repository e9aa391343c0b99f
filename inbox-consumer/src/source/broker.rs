//! Fetches deliveries from the broker, and turns them into jobs.

use std::time::Duration;

use inbox_core::{Error, PendingMessage, PendingState, Result, Transactions};
use tokio::time::{Instant, sleep_until};

use super::shard_of;
use crate::broker::{Broker, DeliveryOrder, FetchLimit, Fetched};
use crate::checkpoints::Gate;
use crate::handler::guard::without_panic;
use crate::job::{Company, DeliveryNumber, Job, Origin, Parking, Task};
use crate::parts::Parts;
use crate::scheduler::{Scheduler, Source};

/// A message with more deliveries than this may have crashed its process each time.
const TRUSTED_DELIVERIES: u32 = 2;

/// The shortest time between two fetches if the broker has no messages.
const IDLE_PAUSE: Duration = Duration::from_millis(50);

/// The time between two fetches if the broker is unavailable.
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);

/// Returns how much to fetch now, or `None` if a request is not worth its round trip yet.
pub(crate) fn limit<B: Broker, S: Transactions, T>(
    parts: &Parts<B, S>,
    scheduler: &Scheduler<T>,
    gate: &mut Gate<T>,
) -> Option<FetchLimit> {
    let options = &parts.options;
    let mut room = scheduler.room_without(Source::Broker, parts.commits.messages().min(options.early_fetch()));
    room -= gate.held();
    let enough = match scheduler.idle_workers() {
        0 => options.batch.max(options.prefetch() / 2).min(options.prefetch()).max(1),
        _ => 1,
    };
    let is_wanted = room.messages >= enough && room.bytes > options.prefetch_bytes / 8;
    let available = || (0..parts.shards.len()).filter(|shard| parts.shards[*shard].health.is_available());
    let has_store = available().next().is_some() && available().all(|shard| gate.is_ready(shard));
    (is_wanted && has_store && parts.acks.has_room()).then(|| {
        let messages = room.messages.min(options.batch.max(options.prefetch()));
        FetchLimit::new(messages.max(gate.take_replay()), room.bytes)
    })
}

/// Makes one request. Pauses if it has no messages, so that the caller does not poll in a tight loop.
pub(crate) async fn fetch<B: Broker, S: Transactions>(
    parts: &Parts<B, S>,
    limit: FetchLimit,
) -> Result<Vec<Fetched<B::Receipt>>> {
    let started = Instant::now();
    let result = parts.broker.fetch_within(limit).await;
    if result.is_ok() {
        parts.broker_health.worked();
    }
    let pause = match result {
        Ok(fetched) if fetched.is_empty() => IDLE_PAUSE,
        Err(error) if !parts.broker_health.ends_run(&error) => {
            parts.broker_health.failed(&error);
            OUTAGE_PAUSE
        }
        result => return result,
    };
    parts.shutdown.run_until_cancelled(sleep_until(started + pause)).await;
    Ok(Vec::new())
}

/// Turns a message into a job. `open` gives its receipt to the acknowledger.
pub(crate) fn job<B: Broker, S: Transactions, T, R>(
    parts: &Parts<B, S>,
    order: &DeliveryOrder,
    fetched: Fetched<R>,
    open: impl FnOnce(R) -> DeliveryNumber,
) -> Job<T> {
    let options = &parts.options;
    let mut message = fetched.message;
    // A store that keeps pending messages counts the attempts. With any other store, use the broker's count.
    message.attempt = if parts.keeps_pending() { 1 } else { fetched.deliveries };
    let key = options
        .ordering_key
        .as_ref()
        .map(|key| without_panic(|| key.0(&message)))
        .transpose();
    let shard = shard_of(options.shard.as_ref(), parts.shards.len(), &message);
    let invalid = key.as_ref().err().or(shard.as_ref().err()).cloned().or(fetched.invalid);

    let shard = shard.unwrap_or_default();
    let mut pending = PendingMessage::new(
        parts.shards[shard].inbox.group().clone(),
        message,
        PendingState::Waiting,
    );
    pending.ordering_key = key.unwrap_or_default().flatten();
    let mut job = Job::new(pending, Origin::Broker(open(fetched.receipt)), options.batch);
    job.shard = shard;

    let is_suspect = fetched.is_suspect || fetched.deliveries > TRUSTED_DELIVERIES;
    match invalid {
        Some(error) => job.task = Task::Fail(Error::poison(error)),
        None if is_suspect && parts.keeps_pending() => job.task = Task::Park(Parking::Suspect),
        None if is_suspect => job.company = Company::Alone,
        None if options.is_leased() => job.task = Task::Park(Parking::Unattempted),
        None => {}
    }
    if fetched.is_out_of_order {
        parts.counts.out_of_order(
            &job,
            "the broker did not deliver an earlier message, or the database has lost this one",
        );
    } else if job.key().is_some() && *order == DeliveryOrder::Unknown && (is_suspect || fetched.deliveries > 1) {
        parts.counts.out_of_order(
            &job,
            "it is a redelivery, and this broker does not hold later messages back",
        );
    }
    job
}
