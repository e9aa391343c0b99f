//! [`Shards`], which spread an inbox over the primaries of a cluster.

mod store;

use inbox_core::uuid::Uuid;
use inbox_core::{Error, Result};
#[cfg(doc)]
use inbox_core::{ErrorKind, Pending, Upkeep};
use redis::cluster_routing::Slot;
use redis::{Pipeline, Value as Reply};

use crate::builder::{Builder, no_hash_tag, reject_unsafe_settings};
use crate::connection::version::{StoredSchema, require_shards};
use crate::connection::{Scan, Servers};
use crate::schema::{SLOTS, is_slot_in, split_at_tag};
use crate::store::RedisInbox;

const MAX_SHARDS: u16 = 256;

/// Several stores with different hash tags, which spread one inbox over the primaries of a cluster.
///
/// A cluster transaction can only use keys in one hash slot, so route each message to a shard by the business key (such
/// as a customer id) whose data it changes. The message's record, pending entry and effects then share that shard's
/// hash tag.
///
/// ```no_run
/// # use inbox_core::{BoxError, Inbox, MessageId, Upkeep};
/// # async fn f(id: MessageId, customer: &str) -> Result<(), BoxError> {
/// let servers = "redis+cluster://a,b,c?replicas=1".parse()?;
/// let shards = inbox_redis::RedisInbox::builder().prefix("{billing}:inbox").connect_shards(&servers, 12).await?;
/// shards.setup().await?;
///
/// let inbox = Inbox::new(shards.store_of(customer).clone(), "billing")?;
/// inbox.process(id, async |tx| {
///     let balance = tx.tagged(&format!("balance:{customer}"));
///     tx.pipe().incr(balance, 250);
///     Ok::<_, BoxError>(())
/// }).await?;
/// # Ok(()) }
/// ```
///
/// **All deliveries of a message must have the same business key.** Other shards do not have the message's record, and
/// would process it again.
///
/// For operator tools, `Shards` is itself a store. Its [`Upkeep`] and [`Pending`] implementations find, count, retry
/// and discard messages across all shards. An inbox built on it can list and reset the checkpoints of all shards, and
/// pause and resume their consumers. Claims and leases require the store of a specific shard: on a `Shards` with more
/// than one shard, they return [`ErrorKind::Unsupported`].
#[derive(Debug, Clone)]
pub struct Shards {
    /// One store per shard. Never empty.
    stores: Vec<RedisInbox>,
}

impl Shards {
    /// Returns the store of each shard.
    pub fn stores(&self) -> &[RedisInbox] {
        &self.stores
    }

    /// Returns the index in [`stores`](Self::stores) of the shard for a business key, such as a customer id.
    ///
    /// The mapping is stable across library versions. The index is the last two bytes of the key's version 5 UUID in
    /// the nil namespace, read as a big-endian number, modulo the number of shards.
    pub fn index_of(&self, business_key: impl AsRef<[u8]>) -> usize {
        let [.., high, low] = Uuid::new_v5(&Uuid::nil(), business_key.as_ref()).into_bytes();
        usize::from(u16::from_be_bytes([high, low])) % self.stores.len()
    }

    /// Returns the store of the shard for a business key.
    pub fn store_of(&self, business_key: impl AsRef<[u8]>) -> &RedisInbox {
        &self.stores[self.index_of(business_key)]
    }
}

impl Builder {
    /// Connects to an inbox with 1 to 256 [shards](Shards). The builder's options apply to each shard. With a single
    /// shard, the keys are the same as for an unsharded store.
    ///
    /// The first call stores the shard count, and **the count cannot be changed later**. Choose a multiple of the
    /// number of primaries that the cluster may grow to.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`connect_to`](Self::connect_to). Also returns [`ErrorKind::InvalidInput`] if `count`
    /// is out of range, or is above 1 while the prefix has no hash tag, and [`ErrorKind::Schema`] if the inbox already
    /// has a different shard count.
    pub async fn connect_shards(self, servers: &Servers, count: usize) -> Result<Shards> {
        let Ok(count @ 1..=MAX_SHARDS) = u16::try_from(count) else {
            let why = format!("it must be between 1 and {MAX_SHARDS}");
            return Err(Error::invalid("number of shards", &count.to_string(), why));
        };
        let root = self.connect_unchecked(servers).await?;
        let stores = self.stores(servers, &root, count)?;
        let shards = Shards { stores };
        reject_unsafe_settings(&shards, shards.stores()).await?;
        let stored_count = match StoredSchema::read(&root.db).await?.shards {
            Some(stored_count) => stored_count,
            None if count > 1 && is_in_use(&root).await? => 1,
            None => save_shard_count(&root, count).await?,
        };
        require_shards(&root.db, stored_count, count)?;
        Ok(shards)
    }

    /// Connects to an existing inbox using its stored shard count, without writing anything. Intended for operator
    /// tools.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`connect_to`](Self::connect_to), except [`ErrorKind::UnsafeServer`].
    pub async fn find_shards(self, servers: &Servers) -> Result<Shards> {
        let root = self.connect_unchecked(servers).await?;
        let count = match StoredSchema::read(&root.db).await {
            // We cannot read the shard count, and retrying would not help. Connect anyway, assuming a single shard, so
            // that the operator can run `Upkeep::check` to diagnose the error. The store reads the count again before
            // it is used.
            Err(error) if !error.is_retryable() => None,
            stored => stored?.shards,
        };
        let stores = self.stores(servers, &root, count.unwrap_or(1).clamp(1, MAX_SHARDS))?;
        Ok(Shards { stores })
    }

    fn stores(&self, servers: &Servers, root: &RedisInbox, count: u16) -> Result<Vec<RedisInbox>> {
        if count == 1 {
            return Ok(vec![root.clone()]);
        }
        let prefix = &root.db.keys.prefix;
        let (before, tag, after) = split_at_tag(prefix).ok_or_else(|| no_hash_tag(prefix))?;
        let tags = (0..count).map(|index| shard_tag(tag, index, count));
        let stores = tags.map(|tag| self.build(servers, format!("{before}{{{tag}}}{after}")));
        Ok(stores.collect())
    }
}

/// Returns whether the inbox has records that were written without shards.
async fn is_in_use(root: &RedisInbox) -> Result<bool> {
    let keys = &root.db.keys;
    let mut scan = Scan::starting_with(&root.db, &keys.prefix).await?;
    while let Some(names) = scan.next().await? {
        if names.iter().any(|name| keys.parse_record(name).is_some()) {
            return Ok(true);
        }
    }
    Ok(root.setup.search_old_keys(&root.db, u64::MAX).await?.has_old_keys)
}

/// Stores the shard count unless another process has already done so, and returns the stored count.
async fn save_shard_count(root: &RedisInbox, count: u16) -> Result<u16> {
    let field = (&root.db.keys.schema, "shards");
    let mut commands = Pipeline::new();
    commands.cmd("HSETNX").arg(field).arg(count).cmd("HGET").arg(field);
    let mut connection = root.db.connection().await?;
    let (_, stored): (Reply, u16) = connection.send(&commands, "store the number of shards").await?;
    root.guards.confirm(&mut connection).await?;
    Ok(stored)
}

/// Returns the hash tag of shard `index`, in the form `TAG.INDEX.N`.
///
/// A cluster usually gives each primary a contiguous range of hash slots. If the tags hashed to arbitrary slots, a few
/// shards would often leave some primary without a shard. We therefore divide the slots into `count` equal ranges, one
/// per shard. `N` is the lowest number that makes the tag hash into this shard's range.
///
/// The result is part of the stored keys, and must never change.
fn shard_tag(tag: &str, index: u16, count: u16) -> String {
    let width = SLOTS / count;
    let mut number = 0;
    loop {
        let candidate = format!("{tag}.{index}.{number}");
        if is_slot_in(Slot::for_key(&candidate), index * width..(index + 1) * width) {
            return candidate;
        }
        number += 1;
    }
}
