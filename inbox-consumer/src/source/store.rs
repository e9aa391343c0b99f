//! Takes due messages from the store, and turns them into jobs.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, Lease, PendingMessage, PendingState, Result, Take, Transactions, for_consumers};

use super::shard_of;
use crate::broker::Broker;
use crate::job::{Company, Job, Origin, Task};
use crate::options::{Sources, Step};
use crate::parts::{Parts, Shard};
use crate::scheduler::{Scheduler, Source};

/// Due messages of one shard.
#[derive(Default)]
pub(crate) struct Taken {
    pub(crate) shard: usize,
    pub(crate) messages: Vec<PendingMessage>,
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

/// Asks one shard after another, beginning with `first`, until one has due messages.
pub(crate) async fn take<B: Broker, S: Transactions>(parts: &Parts<B, S>, first: usize, take: Take) -> Result<Taken> {
    for turn in 0..parts.shards.len() {
        let shard = (first + turn) % parts.shards.len();
        let Shard { inbox, leases } = &parts.shards[shard];
        let Some(store) = inbox.store().pending() else { continue };
        let request = || {
            for_consumers::answer(inbox, async {
                leases.renew_if_expired().await?;
                store.take_batch(inbox.group(), take).await
            })
        };
        let messages = parts.health.ask(request).await?;
        for pending in &messages {
            leases.hold(pending.message.lease());
        }
        if !messages.is_empty() {
            return Ok(Taken { shard, messages });
        }
    }
    Ok(Taken::default())
}

/// Returns messages to the store without counting their attempts.
pub(crate) async fn release<B: Broker, S: Transactions>(
    parts: &Parts<B, S>,
    shard: usize,
    leases: Vec<Lease>,
) -> Result<()> {
    let shard = &parts.shards[shard];
    parts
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
    match shard_of(parts, job.message()) {
        Ok(right) if right == shard => {}
        Ok(right) => {
            let text = format!("it is stored in shard {shard} but belongs to shard {right}; publish it again");
            job.task = Task::Fail(Error::poison(text));
        }
        Err(error) => job.task = Task::Fail(Error::poison(error)),
    }
    job
}
