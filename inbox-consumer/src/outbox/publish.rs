//! [`publish_and_settle`]: the path of a batch through a relay.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use inbox_core::for_consumers::{self, meter};
use inbox_core::{BoxError, Error, ErrorKind, Lease, Message, PendingMessage, Result, Transactions};
use tracing::Span;

use super::mark;
use crate::decision::{Decision, Done};
use crate::handler::guard::guarded;
use crate::job::Job;
use crate::no_broker::NoBroker;
use crate::parts::Parts;
use crate::publisher::Publisher;
use crate::scheduler::{Batch, Finished};
use crate::source::store;
use crate::worker::Results;

/// The pause after a batch for which the broker gave no answer grows between these limits.
const SHORTEST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// The jobs of a batch, by what the broker said.
#[derive(Default)]
struct Answers {
    confirmed: Vec<Job<()>>,
    rejected: Vec<(Job<()>, Error)>,
    /// These got no answer, or were not published.
    open: Vec<Job<()>>,
    /// The last reason for a missing answer.
    outage: Option<Error>,
}

/// Publishes outside any transaction. Then deletes what the broker has confirmed, makes dead letters of what it has
/// rejected, and returns the rest to the store.
pub(super) async fn publish_and_settle<S: Transactions>(
    parts: &Parts<NoBroker, S>,
    publisher: &impl Publisher,
    Batch { jobs, turn }: Batch<()>,
) -> Result<Finished<()>> {
    let answers = publish_in_order(parts, publisher, jobs).await;
    match &answers.outage {
        // A batch that was not sent says nothing about the broker.
        None if answers.confirmed.is_empty() && answers.rejected.is_empty() => {}
        None => parts.broker_health.worked(),
        Some(outage) => parts.broker_health.failed(outage),
    }

    let shard = &parts.shards[turn.shard];
    if !answers.confirmed.is_empty() {
        let confirmed = leases(&answers.confirmed);
        shard
            .health
            .ask(|| for_consumers::finish(&shard.inbox, &confirmed))
            .await?;
    } else if answers.outage.is_some() {
        let pause = parts.broker_health.outage() / 2;
        parts.due.pause(pause.clamp(SHORTEST_PAUSE, LONGEST_PAUSE));
    }
    let mut results = Results::new(parts, shard);
    for job in answers.confirmed {
        results.apply(job, Decision::Done(Done::Processed)).await?;
    }
    for (job, error) in answers.rejected {
        results.apply(job, Decision::Dead(error)).await?;
    }
    if !answers.open.is_empty() {
        // Another relay may be able to reach the broker, and other messages may have another destination.
        store::release(parts, turn.shard, leases(&answers.open)).await?;
    }
    let mut finished = Finished::new(turn, Duration::ZERO);
    finished
        .unsettled
        .extend(results.unsettled.into_iter().chain(answers.open));
    Ok(finished)
}

fn leases(jobs: &[Job<()>]) -> Vec<Lease> {
    jobs.iter().map(|job| job.message().lease()).collect()
}

/// Publishes in rounds with one message per ordering key, so that none can overtake one that fails.
async fn publish_in_order<S: Transactions>(
    parts: &Parts<NoBroker, S>,
    publisher: &impl Publisher,
    jobs: Vec<Job<()>>,
) -> Answers {
    let mut answers = Answers::default();
    let mut stopped_keys = HashSet::new();
    for round in rounds(jobs) {
        let mut sent = Vec::with_capacity(round.len());
        let is_running = !parts.shutdown.is_cancelled();
        for mut job in round {
            // After a lost lease, another relay may be publishing the same key.
            let is_leased = parts.shards[job.shard].leases.ends(job.message().lease()).is_some();
            if is_running && is_leased && job.key().is_none_or(|key| !stopped_keys.contains(key)) {
                job.pending
                    .message
                    .headers
                    .remove(PendingMessage::ORIGINAL_PAYLOAD_HEADER);
                mark::remove(&mut job.pending.message);
                sent.push(job);
            } else {
                stopped_keys.extend(job.pending.ordering_key.clone());
                answers.open.push(job);
            }
        }
        if sent.is_empty() {
            continue;
        }
        let messages: Vec<&Message> = sent.iter().map(Job::message).collect();
        let results = publish(parts, publisher, &messages).await;
        for (job, result) in sent.into_iter().zip(results) {
            match result {
                Ok(()) => answers.confirmed.push(job),
                Err(error) => {
                    stopped_keys.extend(job.pending.ordering_key.clone());
                    if error.kind() == ErrorKind::InvalidInput {
                        answers.rejected.push((job, error));
                    } else {
                        answers.outage = Some(error);
                        answers.open.push(job);
                    }
                }
            }
        }
    }
    answers
}

/// The first round has the first job of each key and those without a key, the next one the second jobs, and so on.
fn rounds(jobs: Vec<Job<()>>) -> Vec<Vec<Job<()>>> {
    let mut rounds = Vec::new();
    let mut last_rounds = HashMap::new();
    for job in jobs {
        let round = job.key().map_or(0, |key| {
            *last_rounds
                .entry(key.to_owned())
                .and_modify(|last| *last += 1)
                .or_insert(0)
        });
        if round == rounds.len() {
            rounds.push(Vec::new());
        }
        rounds[round].push(job);
    }
    rounds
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
