//! The indexes of the store's collections. The documents are described in `record` and `row`.

pub(crate) mod placement;
pub(crate) mod record;
pub(crate) mod row;
pub(crate) mod time;

use inbox_core::SchemaVersion;
use mongodb::bson::{Document, doc};
use mongodb::options::Hint;

pub(crate) const DEFAULT_COLLECTION: &str = "inbox_events";

pub(crate) const BY_ID: Index = Index("_id_");
/// Records by group, time and id.
pub(crate) const BY_AGE: Index = Index("by_age");
/// Pending messages by group, state, lane (descending), `available_at` and position. The default lane is a missing
/// field, which sorts last.
pub(crate) const BY_LANE: Index = Index("by_lane");
/// Pending messages by queue, state, position and id.
pub(crate) const BY_QUEUE: Index = Index("by_queue");
/// Pending messages by group, state, position and id. The index name ends with the schema version, so that storing the
/// version needs no extra collection or privilege.
pub(crate) const BY_POSITION: Index = Index("by_position_v4");
const VERSION_PREFIX: &str = "by_position_v";
/// The indexes of schema 3 that `setup` drops.
pub(crate) const OBSOLETE: [&str; 2] = ["by_time", "by_position_v3"];

/// The name of an index.
#[derive(Clone, Copy)]
pub(crate) struct Index(&'static str);

impl Index {
    pub(crate) fn hint(self) -> Hint {
        Hint::Name(self.0.into())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Topology {
    ReplicaSet,
    Cluster,
}

/// Parses the schema version from an index name such as `by_position_v4`.
pub(crate) fn version_in(name: &str) -> Option<SchemaVersion> {
    name.strip_prefix(VERSION_PREFIX)?.parse().ok().map(SchemaVersion::new)
}

/// One of the store's collections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CollectionKind {
    Records,
    Pending,
    Checkpoints,
}

impl CollectionKind {
    pub(crate) const ALL: [Self; 3] = [Self::Records, Self::Pending, Self::Checkpoints];
    /// Consumers can work without checkpoints.
    pub(crate) const REQUIRED: [Self; 2] = [Self::Records, Self::Pending];

    /// Returns the collection's index definitions, in the format of the `createIndexes` command.
    ///
    /// In a sharded cluster, `_id` is unique only within each shard, so a bad shard key would allow duplicates. MongoDB
    /// rejects a shard key under which it cannot enforce a collection's other unique indexes. In a cluster, we
    /// therefore give every collection such an index.
    pub(crate) fn indexes(self, topology: Topology) -> Vec<Document> {
        let unique = |key: Document| doc! { "name": "unique_key", "key": key, "unique": true };
        match (self, topology) {
            (Self::Records, _) => {
                let by_age = doc! { "name": BY_AGE.0, "key": { "_id.group": 1, "at": 1, "_id.id": 1 } };
                let shard_key = (topology == Topology::Cluster).then(|| unique(doc! { "_id.id": 1, "_id.group": 1 }));
                [by_age].into_iter().chain(shard_key).collect()
            }
            (Self::Pending, _) => vec![
                doc! {
                    "name": BY_LANE.0,
                    "key": { "_id.group": 1, "state": 1, "lane": -1, "available_at": 1, "position": 1 },
                },
                // The server rejects a second index with the same key. The group descends only so that we can build
                // this index while `by_position_v3` still exists.
                doc! { "name": BY_POSITION.0, "key": { "_id.group": -1, "state": 1, "position": 1, "_id.id": 1 } },
                doc! {
                    "name": BY_QUEUE.0,
                    "key": { "queue": 1, "state": 1, "position": 1, "_id.id": 1 },
                    "partialFilterExpression": { "queue": { "$exists": true } },
                },
                doc! {
                    "name": "one_holder",
                    "key": { "holds": 1 },
                    "unique": true,
                    "partialFilterExpression": { "holds": { "$exists": true } },
                },
            ],
            (Self::Checkpoints, _) => vec![unique(doc! { "_id.group": 1, "_id.name": 1 })],
        }
    }

    /// Returns error message text that explains the collection's sharding restrictions.
    pub(crate) const fn sharding(self) -> &'static str {
        match self {
            Self::Records => {
                "its shard key must be {\"_id.id\": 1} or {\"_id.id\": \"hashed\"}, or a message could be claimed on \
                 two shards; change it with `sh.reshardCollection`"
            }
            Self::Pending | Self::Checkpoints => "it must not be sharded; undo that with `sh.unshardCollection`",
        }
    }
}
