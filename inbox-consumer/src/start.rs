//! What a consumer checks before its first message.

use inbox_core::for_consumers::timers::Slot;
use inbox_core::for_consumers::{self, Reading};
use inbox_core::store::try_rollback;
use inbox_core::{Error, ErrorKind, Pending, Result, Transactions};

use crate::broker::Broker;
use crate::id_guard::{self, Ids};
use crate::limits::Limits;
use crate::options::{GroupUse, Sources};
use crate::outbox::mark;
use crate::parts::{Parts, Shard, Start};
use crate::retention::Retention;
use crate::store::{AnyInbox, with_store_timeout};
use crate::timers::{Schedule, Slots};

/// Refuses settings that cannot work, and warns of doubtful ones. Keep the result while the consumer runs.
pub(crate) fn check(parts: &Parts) -> Result<Option<Reading>> {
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
    let can_block = |shard: &Shard| shard.inbox.store().pending().is_some_and(Pending::can_block_keys);
    if options.blocks_keys && !parts.shards.iter().all(can_block) {
        let message = "the dead letters of this store cannot block their key; remove `dead_letters_block_keys`";
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    let inbox = &parts.shards[0].inbox;
    check_schedules(inbox, &options.schedules)?;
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

fn check_schedules(inbox: &AnyInbox, schedules: &[Schedule]) -> Result<()> {
    for (place, schedule) in schedules.iter().enumerate() {
        Slot::group(inbox.group())?;
        if Slots::of(inbox, schedules).is_none() {
            let message = "this store has no schedules; ask its author to implement `Pending::replace`";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        if schedules[..place].iter().any(|other| other.name() == schedule.name()) {
            return Err(Error::invalid(
                "schedule",
                schedule.name(),
                "it is declared twice; rename one",
            ));
        }
    }
    Ok(())
}

/// Waits until the store of a shard answers, and makes it available. `limits` are those that it must be able to keep.
pub(crate) async fn shard(
    shard: &Shard,
    group: GroupUse,
    ids: Option<&Ids>,
    has_log: bool,
    retention: Option<&Retention<'_>>,
    limits: Option<&Limits>,
) -> Result<()> {
    let Shard { inbox, health, .. } = shard;
    health.wait_for(inbox).await?;
    let proof = || with_store_timeout(inbox, try_rollback(inbox.store(), inbox.group()));
    health.ask(proof).await?;
    if let Some(retention) = retention {
        health.ask(|| retention.keep_records(inbox)).await?;
    }
    if let Some(limits) = limits {
        health.ask(|| limits.check()).await?;
    }
    match group {
        GroupUse::Outbox(follow_ups) => {
            health.ask(|| mark::group(inbox)).await?;
            health.ask(|| id_guard::check_relay(inbox, follow_ups)).await?;
        }
        GroupUse::Handlers => health.ask(|| mark::refuse_group(inbox)).await?,
    }
    if let Some(ids) = ids {
        health.ask(|| id_guard::check_consumer(inbox, ids, retention)).await?;
    }
    shard.pause.look(inbox, health).await;
    let idle = match retention {
        Some(retention) => with_store_timeout(inbox, retention.idle(inbox, has_log)).await.ok(),
        None => None,
    };
    shard.set_started(Start { idle });
    Ok(())
}
