//! What a consumer checks before its first message.

use inbox_core::for_consumers::{self, Reading};
use inbox_core::{Error, ErrorKind, Result, Transactions};

use crate::broker::Broker;
use crate::options::{Sources, Step};
use crate::outbox::mark;
use crate::parts::{Parts, Shard, Start};
use crate::retention::Retention;

/// Refuses settings that cannot work, and warns of doubtful ones. Keep the result while the consumer runs.
pub(crate) fn check<B: Broker, S: Transactions>(parts: &Parts<B, S>) -> Result<Option<Reading>> {
    let options = &parts.options;
    let needs_pending = options.ordering_key.is_some()
        || options.is_leased()
        || options.compares_payloads
        || options.sources == Sources::Store;
    if needs_pending && !parts.keeps_pending() {
        let message = "enqueued messages, ordering keys, leases and comparing payloads require a store that keeps pending \
                       messages";
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    let inbox = &parts.shards[0].inbox;
    let connections: Option<usize> = parts.shards.iter().map(|shard| shard.inbox.store().pool_size()).sum();
    if let Some(connections) = connections.filter(|connections| *connections < options.concurrency) {
        tracing::warn!(
            group = %inbox.group(),
            connections,
            concurrency = options.concurrency,
            "the pool is smaller than the concurrency, so workers wait for connections; give it one more than that"
        );
    }
    Ok(parts
        .broker
        .source()
        .map(|source| for_consumers::reading(inbox, &source)))
}

/// Waits until the store of a shard answers, and makes it available.
pub(crate) async fn shard<S: Transactions>(
    shard: &Shard<S>,
    step: Step,
    retention: Option<&Retention<S>>,
) -> Result<()> {
    let Shard { inbox, health, .. } = shard;
    health.wait_for(inbox).await?;
    if let Some(retention) = retention {
        health.ask(|| retention.keep_records(inbox)).await?;
    }
    if step == Step::Publish {
        health.ask(|| mark::group(inbox)).await?;
    } else {
        health.ask(|| mark::refuse_group(inbox)).await?;
    }
    let idle = match retention {
        Some(retention) => for_consumers::answer(inbox, retention.ages(inbox)).await.ok(),
        None => None,
    };
    shard.set_started(Start {
        idle: idle.map(|ages| ages.newest),
    });
    Ok(())
}
