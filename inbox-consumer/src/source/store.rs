//! Takes due messages from the store, and turns them into jobs.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, Lease, PendingMessage, PendingState, Result, Take, Transactions, for_consumers};

use super::shard_of;
use crate::broker::Broker;
use crate::job::{Company, Job, Origin, Task};
use crate::options::{Sources, Step};
use crate::outbox::mark;
use crate::parts::{Parts, Shard};
use crate::scheduler::{Scheduler, Source};

/// Due messages of one shard.
#[derive(Default)]
pub(crate) struct Taken {
    pub(crate) shard: usize,
    pub(crate) messages: Vec<PendingMessage>,
    /// The shards that have failed. Nobody waits for them yet.
    pub(crate) failed: Vec<usize>,
}

/// Returns how much to take now, or `None` if there is no room.
pub(crate) fn limit<B: Broker, S: Transactions, T>(
    parts: &Parts<B, S>,
    scheduler: &Scheduler<T>,
    open_takes: usize,
) -> Option<Take> {
    let options = &parts.options;
    let room = scheduler.room(Source::Store);
    let count = |messages: usize| u32::try_from(messages).unwrap_or(u32::MAX);
    let promised = options.take_size().saturating_mul(open_takes);
    let limit = room.messages.saturating_sub(promised).min(options.take_size());
    let take = Take::new(count(limit), options.lease).per_key(count(options.store_batch()));
    (limit > 0 && room.bytes > 0).then_some(take)
}

/// Asks one shard after another until one has due messages. Waits out an outage only if there is no other shard.
pub(crate) async fn take<B: Broker, S: Transactions>(
    parts: &Parts<B, S>,
    shards: Vec<usize>,
    take: Take,
) -> Result<Taken> {
    let mut taken = Taken::default();
    for shard in shards {
        if parts.shards.len() == 1 {
            return take_after_outage(parts, shard, take).await;
        }
        match request(&parts.shards[shard], take).await {
            Ok(messages) if messages.is_empty() => {}
            Ok(messages) => {
                (taken.shard, taken.messages) = (shard, hold(parts, shard, messages)?);
                break;
            }
            Err(_) => taken.failed.push(shard),
        }
    }
    Ok(taken)
}

/// Asks one shard until it answers.
pub(crate) async fn take_after_outage<B: Broker, S: Transactions>(
    parts: &Parts<B, S>,
    shard: usize,
    take: Take,
) -> Result<Taken> {
    let store = &parts.shards[shard];
    let messages = store.health.ask(|| request(store, take)).await?;
    Ok(Taken {
        shard,
        messages: hold(parts, shard, messages)?,
        failed: Vec::new(),
    })
}

async fn request<S: Transactions>(Shard { inbox, leases, .. }: &Shard<S>, take: Take) -> Result<Vec<PendingMessage>> {
    let Some(store) = inbox.store().pending() else {
        return Ok(Vec::new());
    };
    let request = async {
        leases.renew_if_expired().await?;
        store.take_batch(inbox.group(), take).await
    };
    for_consumers::answer(inbox, request).await
}

/// Keeps the leases of taken messages. If they belong to a relay, the error stops the consumer, which releases them.
fn hold<B: Broker, S: Transactions>(
    parts: &Parts<B, S>,
    shard: usize,
    messages: Vec<PendingMessage>,
) -> Result<Vec<PendingMessage>> {
    for pending in &messages {
        parts.shards[shard].leases.hold(pending.message.lease());
    }
    if parts.options.step != Step::Publish {
        messages.iter().try_for_each(mark::refuse)?;
    }
    Ok(messages)
}

/// Returns messages to the store without counting their attempts.
pub(crate) async fn release<B: Broker, S: Transactions>(
    parts: &Parts<B, S>,
    shard: usize,
    leases: Vec<Lease>,
) -> Result<()> {
    let shard = &parts.shards[shard];
    shard
        .health
        .ask(|| for_consumers::release(&shard.inbox, &leases))
        .await?;
    for lease in leases {
        shard.leases.forget(lease);
    }
    parts.due.add(Duration::ZERO);
    Ok(())
}

pub(crate) fn job<B: Broker, S: Transactions, T>(parts: &Parts<B, S>, shard: usize, pending: PendingMessage) -> Job<T> {
    let options = &parts.options;
    let mut job = Job::new(pending, Origin::Store, options.store_batch());
    job.shard = shard;
    let mut attempts = options.retry.attempts();
    if job.pending.state == PendingState::Running && options.step != Step::Publish {
        job.company = Company::Alone;
        if !options.is_leased() {
            // It may only have waited for its turn when another message crashed the process.
            attempts = attempts.max(2);
        }
    }
    if job.message().attempt > attempts {
        let text = format!(
            "the last attempt did not finish; the process may have crashed. {}",
            job.pending.error
        );
        job.task = Task::Fail(Error::new(ErrorKind::Handler, text));
    }
    // An enqueued message belongs to the shard of its transaction.
    if options.sources == Sources::Store {
        return job;
    }
    // In the wrong shard, a redelivery would not find the message's record.
    match shard_of(parts.options.shard.as_ref(), parts.shards.len(), job.message()) {
        Ok(right) if right == shard => {}
        Ok(right) => {
            let text = format!("it is stored in shard {shard} but belongs to shard {right}; publish it again");
            job.task = Task::Fail(Error::poison(text));
        }
        Err(error) => job.task = Task::Fail(Error::poison(error)),
    }
    job
}
