//! [`publish_and_settle`]: the path of a batch through a relay.

use std::collections::HashSet;
use std::time::Duration;

use inbox_core::for_consumers::meter;
use inbox_core::{BoxError, Error, ErrorKind, Message, PendingMessage, Result, Transactions};
use tracing::Span;

use crate::handler::application::Application;
use crate::handler::guard::guarded;
use crate::job::{Job, Task};
use crate::no_broker::NoBroker;
use crate::parts::Parts;
use crate::publisher::Publisher;
use crate::scheduler::{Batch, Finished};
use crate::source::store;
use crate::worker;

/// The pause after a batch for which the broker gave no answer grows between these limits.
const SHORTEST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Marks a job whose message the broker has stored. It is not published again if its transaction has to be repeated.
pub(super) struct Confirmed;

/// Publishes outside any transaction. Then an ordinary worker settles what the broker has confirmed, and makes dead
/// letters of what it has rejected. The rest goes back to the store.
pub(super) async fn publish_and_settle<S: Transactions>(
    parts: &Parts<NoBroker, S>,
    publisher: &impl Publisher,
    Batch { mut jobs, turn }: Batch<Confirmed>,
) -> Result<Finished<Confirmed>> {
    match publish_in_order(parts, publisher, &mut jobs).await {
        None => parts.broker_health.reset(),
        Some(outage) => parts.broker_health.failed(&outage),
    }
    let (answered, unanswered): (Vec<_>, Vec<_>) = jobs.into_iter().partition(is_answered);
    if answered.is_empty() {
        parts
            .due
            .pause((parts.broker_health.outage() / 2).clamp(SHORTEST_PAUSE, LONGEST_PAUSE));
    }
    if !unanswered.is_empty() {
        // Another relay may be able to reach the broker, and other messages may have another destination.
        store::release(
            parts,
            turn.shard,
            unanswered.iter().map(|job| job.message().lease()).collect(),
        )
        .await?;
    }
    let mut finished = if answered.is_empty() {
        Finished::new(turn, Duration::ZERO)
    } else {
        worker::process(parts, &NoEffect, Batch { jobs: answered, turn }).await?
    };
    finished.unsettled.extend(unanswered);
    Ok(finished)
}

const fn is_answered(job: &Job<Confirmed>) -> bool {
    job.prepared.is_some() || matches!(job.task, Task::Fail(_))
}

/// Publishes in rounds with one message per ordering key, so that none can overtake one that fails. Notes the answers in
/// the jobs, and returns an error for which there was none.
async fn publish_in_order<S: Transactions>(
    parts: &Parts<NoBroker, S>,
    publisher: &impl Publisher,
    jobs: &mut [Job<Confirmed>],
) -> Option<Error> {
    for job in &mut *jobs {
        job.pending
            .message
            .headers
            .remove(PendingMessage::ORIGINAL_PAYLOAD_HEADER);
    }
    let mut open: Vec<&mut Job<Confirmed>> = jobs.iter_mut().filter(|job| !is_answered(job)).collect();
    let mut outage = None;
    // After a lost lease, another relay may be publishing the same keys.
    let is_leased = |job: &Job<Confirmed>| parts.shards[job.shard].leases.ends(job.message().lease()).is_some();
    while !open.is_empty() && !parts.shutdown.is_cancelled() {
        let mut keys = HashSet::new();
        let round: Vec<_>;
        (round, open) = open
            .into_iter()
            .partition(|job| job.key().is_none_or(|key| keys.insert(key.to_owned())));
        if !round.iter().all(|job| is_leased(job)) {
            break;
        }
        let messages: Vec<&Message> = round.iter().map(|job| job.message()).collect();
        let results = publish(parts, publisher, &messages).await;
        for (job, result) in round.into_iter().zip(results) {
            match result {
                Ok(()) => job.prepared = Some(Confirmed),
                Err(error) if error.kind() == ErrorKind::InvalidInput => job.task = Task::Fail(Error::poison(error)),
                Err(error) => outage = Some(error),
            }
            if job.prepared.is_none() {
                open.retain(|later| later.key() != job.key());
            }
        }
    }
    outage
}

/// Returns one result per message, even if the publisher hangs, panics or miscounts.
async fn publish<S: Transactions>(
    parts: &Parts<NoBroker, S>,
    publisher: &impl Publisher,
    messages: &[&Message],
) -> Vec<Result<()>> {
    let _time = meter::time(parts.shards[0].inbox.group(), "prepare");
    let call = async { Ok(publisher.publish(messages).await) };
    let cause: BoxError = match guarded(parts.options.handler_timeout, Span::none(), call).await {
        Ok(results) if results.len() == messages.len() => return results,
        Ok(results) => format!("it returned {} results for {} messages", results.len(), messages.len()).into(),
        Err(error) => error,
    };
    vec![Err(Error::new(ErrorKind::Broker, "the publisher failed").with_source(cause)); messages.len()]
}

/// The handler for confirmed messages. Their transaction only settles them.
struct NoEffect;

impl<Tx> Application<Tx> for NoEffect {
    type Prepared = Confirmed;
    const MESSAGES_PER_CALL: usize = usize::MAX;

    async fn prepare(&self, _: &Message) -> Result<Confirmed, BoxError> {
        Err("the broker has not confirmed the message".into())
    }

    async fn handle(&self, _: &mut Tx, _: &[&Message], _: &[&Confirmed]) -> Result<(), BoxError> {
        Ok(())
    }
}
