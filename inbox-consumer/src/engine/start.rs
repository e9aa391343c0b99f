//! Startup: the checks that the engine runs and the tasks that it spawns before processing the first message.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use inbox_core::for_consumers::{self, Reading, meter};
use inbox_core::store::internal::{require_durability, try_rollback_with_fingerprint};
use inbox_core::store::try_rollback;
use inbox_core::{Error, ErrorKind, Result, Transactions};
use tokio::sync::watch;

use crate::broker::DeliveryOrder;
use crate::engine::extension::{Background, Extension};
use crate::engine::options::{GroupKind, Options, Sources, Startup};
use crate::engine::parts::{Parts, Shard};
use crate::engine::source::standby::{Election, Role};
use crate::engine::source::store::listen_loop;
use crate::engine::store::{AnyInbox, is_out_of_space, with_store_timeout};
use crate::engine::waits::{blocked_keys, clock_steps, expired_leases};

/// Rejects invalid settings and warns about questionable ones.
///
/// Keep the returned guard while the consumer runs. It records which broker source the consumer reads, so that we can
/// reject another consumer of the same group in this process that reads a different one.
pub(crate) fn check(parts: &Parts, extensions: &[Box<dyn Extension>]) -> Result<Option<Reading>> {
    let options = &parts.options;
    let needs_pending = options.ordering_key.is_some() || options.is_leased() || options.sources == Sources::Store;
    if needs_pending && !parts.supports_pending() {
        let message = "this store cannot keep pending messages, which enqueued messages, ordering keys and leases \
                       require";
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    let inbox = &parts.shards[0].inbox;
    for extension in extensions {
        extension.check_settings(parts)?;
    }
    let connections: Option<usize> = parts.shards.iter().map(|shard| shard.inbox.store().pool_size()).sum();
    if let Some(connections) = connections.filter(|connections| *connections < options.concurrency) {
        tracing::warn!(
            code = "pool_too_small",
            group = %inbox.group(), connections, concurrency = options.concurrency,
            help = "Give the pool at least one more connection than `concurrency`.",
            "the connection pool is smaller than the consumer's concurrency, so workers wait for connections; no data \
             is at risk"
        );
    }
    let register = |source: String| for_consumers::reading(inbox, &source, options.shares_group);
    parts.broker.source().map(register).transpose()
}

/// Logs the group, source and main settings of a consumer or relay.
pub(crate) fn log_settings(parts: &Parts) {
    let (options, group, shards) = (&parts.options, parts.shards[0].inbox.group(), parts.shards.len());
    let source = match options.sources {
        Sources::BrokerAndStore => parts.broker.source().unwrap_or_else(|| "a broker".into()),
        Sources::Store => "the store".into(),
    };
    let (concurrency, batch) = (options.concurrency, options.batch);
    match options.group {
        GroupKind::Handlers => tracing::info!(
            %group, source, shards, concurrency, batch,
            attempts = options.retry.attempts(),
            handler_timeout = ?options.handler_timeout,
            ordered = options.ordering_key.is_some(),
            retention = options.retention.map(tracing::field::debug),
            "starting the consumer"
        ),
        GroupKind::Outbox(_) => tracing::info!(
            %group, source, shards, concurrency, batch,
            poll_interval = ?options.poll_interval,
            "starting the outbox relay"
        ),
    }
}

/// Spawns the tasks of the engine and its extensions.
pub(crate) fn background(parts: &Arc<Parts>, extensions: &[Box<dyn Extension>]) -> Result<Background> {
    let mut background = Background::new(parts);
    background.spawn(Arc::clone(&parts.acks).send_loop().boxed());
    background.spawn(Arc::clone(&parts.acks).extend_loop().boxed());
    if parts.options.sources != Sources::Store {
        let pinging = Arc::clone(&parts.broker_health).ping_loop(Arc::clone(&parts.broker));
        background.spawn_until_shutdown(pinging.boxed());
    }
    if parts.options.startup == Startup::Full {
        background.spawn(meter::keep_recording_shards(parts.inboxes()).boxed());
    }
    if meter::IS_ENABLED {
        background.spawn_until_shutdown(blocked_keys::watch_loop(Arc::clone(parts)).boxed());
    }
    for (shard_index, shard) in parts.shards.iter().enumerate() {
        background.spawn_until_shutdown(expired_leases::watch_loop(Arc::clone(parts), shard_index).boxed());
        background.spawn_until_shutdown(clock_steps::watch_loop(Arc::clone(parts), shard_index).boxed());
        let pinging = Arc::clone(&shard.health).ping_loop(shard.inbox.clone());
        background.spawn_until_shutdown(shard.started().then(|()| pinging).boxed());
        // Only a consumer without a broker listens for store notifications. With a broker, too few messages come from
        // the store to justify a dedicated connection.
        if parts.options.sources == Sources::Store {
            let listening = listen_loop(Arc::clone(parts), shard_index);
            background.spawn_until_shutdown(shard.started().then(|()| listening).boxed());
        }
        let renewing = Arc::clone(&shard.leases).renew_loop(background.workers_ended.clone());
        background.spawn_lease_holder(renewing.boxed());
    }
    for extension in extensions {
        extension.start(parts, &mut background)?;
    }
    Ok(background)
}

/// Waits until a shard's store responds and passes all startup checks, then marks the shard as available.
pub(crate) async fn shard(parts: &Parts, extensions: &[Box<dyn Extension>], shard_index: usize) -> Result<()> {
    let shard @ Shard { inbox, health, .. } = &parts.shards[shard_index];
    if parts.options.startup == Startup::Resumed {
        shard.set_started();
        return Ok(());
    }
    // Check this first. On an unsafe server, the probe's claim fails with a retryable error, which we would wait out.
    let durability = || with_store_timeout(inbox, require_durability(inbox.store()));
    health.retry(durability).await?;
    health.retry(|| startup_probe(inbox)).await?;
    verify_rollback(shard, &parts.options).await?;
    if parts.options.handlers_share_transactions() {
        health.retry(|| check_handler_isolation(parts, inbox)).await?;
    }
    for extension in extensions {
        extension.check_shard(parts, shard_index).await?;
    }
    shard.set_started();
    Ok(())
}

/// Gives each message its own transaction if the store cannot isolate handlers that share one.
async fn check_handler_isolation(parts: &Parts, inbox: &AnyInbox) -> Result<()> {
    let reason = match with_store_timeout(inbox, inbox.store().check_handler_isolation()).await {
        Err(error) if error.kind() == ErrorKind::Unsupported => error,
        checked => return checked,
    };
    if parts.may_batch.swap(false, Ordering::Relaxed) {
        tracing::warn!(
            code = "batches_disabled",
            group = %inbox.group(), %reason,
            help = "`reason` names the store's option that enables batches. Logged once.",
            "the store cannot isolate the handlers of a batch, so each message gets its own transaction; no data is at \
             risk"
        );
    }
    Ok(())
}

/// Checks that the store works. A store that rejects all writes for lack of space still passes, because processing its
/// pending messages may be what frees up space.
async fn startup_probe(inbox: &AnyInbox) -> Result<()> {
    let rejection = match with_store_timeout(inbox, inbox.probe()).await {
        Err(error) if is_out_of_space(inbox, &error) => error,
        probed => return probed,
    };
    // The probe may have failed before it got to the schema version, so run `ready`, which checks that. We start only
    // if `ready` also fails for lack of space. Any other result fails the probe.
    match with_store_timeout(inbox, inbox.store().ready()).await {
        Err(error) if is_out_of_space(inbox, &error) => Ok(()),
        ready => ready.and(Err(rejection)),
    }
}

/// Verifies that the store's transactions work: claims a test message id, rolls back, and checks that the claim is
/// gone.
///
/// By default, a consumer with a broker stores a *fingerprint*, a hash of the payload, with each claim. The test claim
/// then includes one too. If the store accepts the claim only without a fingerprint, as a nats-outbox table does, we
/// turn fingerprints off instead of failing to start.
async fn verify_rollback(shard: &Shard, options: &Options) -> Result<()> {
    let Shard { inbox, health, .. } = shard;
    let plain = || with_store_timeout(inbox, try_rollback(inbox.store(), inbox.group()));
    if !options.compares_payloads() {
        return health.retry(plain).await;
    }
    let with_fingerprint = || with_store_timeout(inbox, try_rollback_with_fingerprint(inbox.store(), inbox.group()));
    match health.retry(with_fingerprint).await {
        Err(rejection) if health.is_fatal(&rejection) => {
            health.retry(plain).await?;
            shard.reused_ids.disable_fingerprints(inbox.group(), &rejection);
            Ok(())
        }
        result => result,
    }
}

/// Returns a channel that tells whether this consumer is active or standing by.
///
/// Some brokers keep messages in order only if a single client reads them. For those, this starts a leader election
/// among the consumers. With any other broker, the consumer is always active.
pub(crate) fn election(
    parts: &Parts,
    order: &DeliveryOrder,
    background: &mut Background,
) -> Result<watch::Receiver<Result<Role>>> {
    let DeliveryOrder::KeptForOneClient { subscription } = order else {
        return Ok(watch::channel(Ok(Role::Active)).1);
    };
    let election = Election::new(&parts.shards[0], subscription, parts.broker.ack_deadline())?;
    let (sender, role) = watch::channel(Ok(Role::Undecided));
    let running = election.run(
        sender,
        Arc::clone(&parts.broker_health),
        background.workers_ended.clone(),
    );
    background.spawn_lease_holder(running.boxed());
    Ok(role)
}
