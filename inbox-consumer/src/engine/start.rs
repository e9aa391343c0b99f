//! What the engine checks and spawns before its first message.

use std::sync::Arc;

use futures_util::FutureExt;
use inbox_core::for_consumers::{self, Reading, meter};
use inbox_core::store::try_rollback;
use inbox_core::{Error, ErrorKind, Pending, Result, Transactions};
use tokio::sync::watch;

use crate::broker::{Broker, DeliveryOrder};
use crate::engine::extension::{Background, Extension};
use crate::engine::options::Sources;
use crate::engine::shared::{Shard, Shared};
use crate::engine::source::standby::{Election, Role};
use crate::engine::source::store::keep_listening;
use crate::engine::store::with_store_timeout;

/// Refuses settings that cannot work, and warns of doubtful ones. Keep the result while the consumer runs.
pub(crate) fn check(shared: &Shared, extensions: &[Box<dyn Extension>]) -> Result<Option<Reading>> {
    let options = &shared.options;
    let needs_pending = options.ordering_key.is_some()
        || options.is_leased()
        || options.compares_payloads
        || options.sources == Sources::Store;
    if needs_pending && !shared.keeps_pending() {
        let message = "enqueued messages, ordering keys, leases and comparing payloads require a store that keeps pending \
                       messages";
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    let can_block = |shard: &Shard| shard.inbox.store().pending().is_some_and(Pending::can_block_keys);
    if options.blocks_keys && !shared.shards.iter().all(can_block) {
        let message = "the dead letters of this store cannot block their key; remove `dead_letters_block_keys`";
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    let inbox = &shared.shards[0].inbox;
    for extension in extensions {
        extension.check_settings(shared)?;
    }
    let connections: Option<usize> = shared.shards.iter().map(|shard| shard.inbox.store().pool_size()).sum();
    if let Some(connections) = connections.filter(|connections| *connections < options.concurrency) {
        tracing::warn!(
            group = %inbox.group(),
            connections,
            concurrency = options.concurrency,
            "the pool is smaller than the concurrency, so workers wait for connections; give it one more than that"
        );
    }
    Ok(shared
        .broker
        .source()
        .map(|source| for_consumers::reading(inbox, &source)))
}

/// Spawns the tasks of the engine and its extensions.
pub(crate) fn background(shared: &Arc<Shared>, extensions: &[Box<dyn Extension>]) -> Result<Background> {
    let mut background = Background::new(shared);
    background.spawn(Arc::clone(&shared.acks).keep_sending().boxed());
    background.spawn(Arc::clone(&shared.acks).keep_extending().boxed());
    if shared.options.sources != Sources::Store {
        let pinging = Arc::clone(&shared.broker_health).keep_pinging(Arc::clone(&shared.broker));
        background.spawn_until_shutdown(pinging.boxed());
    }
    background.spawn(meter::keep_recording_shards(shared.inboxes()).boxed());
    for shard in &shared.shards {
        let pinging = Arc::clone(&shard.health).keep_pinging(shard.inbox.clone());
        background.spawn_until_shutdown(shard.started().then(|()| pinging).boxed());
        // With a broker, nearly all messages come from there, so a connection for listening is not worth it.
        if shared.options.sources == Sources::Store {
            let listening = keep_listening(shard.inbox.clone());
            background.spawn(shard.started().then(|()| listening).boxed());
        }
        let renewing = Arc::clone(&shard.leases).keep_renewing(background.workers_ended.clone());
        background.spawn_lease_holder(renewing.boxed());
    }
    for extension in extensions {
        extension.start(shared, &mut background)?;
    }
    Ok(background)
}

/// Waits until the store of a shard answers and passes all checks, and makes it available.
pub(crate) async fn shard(shared: &Shared, extensions: &[Box<dyn Extension>], position: usize) -> Result<()> {
    let shard @ Shard { inbox, health, .. } = &shared.shards[position];
    health.wait_for(inbox).await?;
    let proof = || with_store_timeout(inbox, try_rollback(inbox.store(), inbox.group()));
    health.ask(proof).await?;
    for extension in extensions {
        extension.check_shard(shared, position).await?;
    }
    shard.set_started();
    Ok(())
}

/// Returns the consumer's role, which changes only if the broker needs a single active consumer.
pub(crate) fn election(
    shared: &Shared,
    order: &DeliveryOrder,
    background: &mut Background,
) -> Result<watch::Receiver<Result<Role>>> {
    let DeliveryOrder::KeptForOneClient { subscription } = order else {
        return Ok(watch::channel(Ok(Role::Active)).1);
    };
    let election = Election::new(&shared.shards[0], subscription, shared.broker.ack_deadline())?;
    let (sender, role) = watch::channel(Ok(Role::Undecided));
    let running = election.run(
        sender,
        Arc::clone(&shared.broker_health),
        background.workers_ended.clone(),
    );
    background.spawn_lease_holder(running.boxed());
    Ok(role)
}
