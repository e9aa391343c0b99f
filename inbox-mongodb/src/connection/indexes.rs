//! Verifies that the collections exist and have the required indexes.

use std::fmt::Write;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use futures_util::future::{try_join, try_join_all};
use inbox_core::{Error, ErrorKind, Result, SchemaVersion};
use mongodb::bson::{Document, doc};

use super::{Connection, PRIMARY};
use crate::error::{During, NAMESPACE_NOT_FOUND, code_of, convert};
use crate::schema::{CollectionKind, OBSOLETE, Topology, version_in};

/// How long a successful schema check is cached. We have to recheck periodically, because a write to a dropped
/// collection silently recreates it without its indexes.
const VERIFIED_FOR: Duration = Duration::from_secs(10);

const IS_A_VIEW: i32 = 166;

/// The indexes that a collection has, as `listIndexes` describes them.
pub(crate) struct Indexes {
    kind: CollectionKind,
    pub(crate) namespace: String,
    found: Vec<Document>,
}

impl Indexes {
    pub(crate) fn version(&self) -> Option<SchemaVersion> {
        let names = self.found.iter().filter_map(|index| index.get_str("name").ok());
        names.filter_map(version_in).max()
    }

    pub(crate) fn missing(&self, topology: Topology) -> Vec<Document> {
        let mut needed = self.kind.indexes(topology);
        needed.retain(|needed| !self.found.iter().any(|found| is_same_index(found, needed)));
        needed
    }

    /// Returns the names of the indexes that only an older schema needed.
    pub(crate) fn obsolete(&self) -> Vec<&'static str> {
        let exists = |name: &&str| {
            self.found
                .iter()
                .any(|index| index.get_str("name").is_ok_and(|own| own == *name))
        };
        OBSOLETE.into_iter().filter(exists).collect()
    }

    /// Fails on problems that `setup` cannot repair: an unknown schema version, a collation on `_id`, or a TTL index.
    pub(crate) fn require_repairable(&self) -> Result<()> {
        self.version().map_or(Ok(()), SchemaVersion::require_known)?;
        for index in &self.found {
            let name = index.get_str("name").unwrap_or_default();
            if name == "_id_" && index.contains_key("collation") {
                let why = "its collation can make two consumer groups share their records; create it without one";
                return Err(unsuitable(&self.namespace, why));
            }
            if index.contains_key("expireAfterSeconds") {
                let why = format!(
                    "its TTL index {name} also deletes what is still needed; drop the index, and set a retention \
                     instead"
                );
                return Err(unsuitable(&self.namespace, &why));
            }
        }
        Ok(())
    }

    pub(crate) fn require_suitable(&self, topology: Topology) -> Result<()> {
        self.require_repairable()?;
        self.version().map_or(Ok(()), SchemaVersion::require_current)?;
        let namespace = &self.namespace;
        let missing = self.missing(topology);
        let Some(index) = missing.first() else { return Ok(()) };
        let mut message = if self.found.is_empty() {
            format!("the collection {namespace} does not exist")
        } else {
            let name = index.get_str("name").unwrap_or_default();
            format!("the collection {namespace} lacks the index {name}")
        };
        message.push_str("; call `setup` or run `inbox setup`");
        if topology == Topology::Cluster && !self.found.is_empty() {
            let _ = write!(message, "; before that, {}", self.kind.sharding());
        }
        Err(Error::new(ErrorKind::Schema, message))
    }
}

fn is_same_index(found: &Document, needed: &Document) -> bool {
    // Compare only the key's field names, because the sort directions can have any BSON number type.
    let fields = |index: &Document| Some(index.get_document("key").ok()?.keys().cloned().collect::<Vec<_>>());
    let options = ["name", "unique", "partialFilterExpression", "collation", "hidden"];
    fields(found) == fields(needed) && options.iter().all(|option| found.get(option) == needed.get(option))
}

pub(crate) fn unsuitable(namespace: &str, why: &str) -> Error {
    let message = format!("the collection {namespace} is not suitable: {why}, and call `setup` again");
    Error::new(ErrorKind::Schema, message)
}

impl Connection {
    pub(crate) async fn indexes(&self, kind: CollectionKind) -> Result<Indexes> {
        let collection = self.collection(kind);
        let namespace = collection.namespace().to_string();
        let list = doc! { "listIndexes": collection.name() };
        let list = self.database.run_cursor_command(list);
        let action = format!("use listIndexes on {namespace}");
        let found = match list.selection_criteria(PRIMARY).await {
            Ok(cursor) => cursor.try_collect().await.during(&action)?,
            Err(error) => match code_of(&error) {
                Some(NAMESPACE_NOT_FOUND) => Vec::new(),
                Some(IS_A_VIEW) => return Err(unsuitable(&namespace, "it is a view; drop or rename it")),
                _ => return Err(convert(&action, &error)),
            },
        };
        Ok(Indexes { kind, namespace, found })
    }

    /// Verifies the server topology and the indexes, unless that succeeded within the last `VERIFIED_FOR`.
    pub(crate) async fn require_setup(&self) -> Result<()> {
        let verified_at = *self.verified_at.lock();
        match verified_at {
            Some(at) if at.elapsed() < VERIFIED_FOR => Ok(()),
            _ => Box::pin(self.verify()).await,
        }
    }

    pub(crate) async fn verify(&self) -> Result<()> {
        let verified = async {
            let indexes = try_join_all(CollectionKind::REQUIRED.map(|kind| self.indexes(kind)));
            let (topology, indexes) = try_join(async { self.hello().await?.topology() }, indexes).await?;
            indexes.iter().try_for_each(|found| found.require_suitable(topology))?;
            match topology {
                Topology::ReplicaSet => Ok(()),
                Topology::Cluster => self.prepare_lookups().await,
            }
        };
        let verified = verified.await;
        *self.verified_at.lock() = verified.is_ok().then(Instant::now);
        verified
    }

    /// Runs an empty `$lookup` so that the shard caches the routing information of the pending collection. If the shard
    /// first has to fetch that information inside a transaction, it aborts the transaction.
    async fn prepare_lookups(&self) -> Result<()> {
        let pending = &self.pending;
        let nothing = doc! { "$match": { "_id": 0 } };
        let pipeline = [
            nothing.clone(),
            doc! { "$facet": { "none": [&nothing] } },
            doc! { "$lookup": { "from": pending.name(), "pipeline": [&nothing], "as": "none" } },
        ];
        let action = format!("read {}", pending.namespace());
        pending.aggregate(pipeline).await.during(&action).map(drop)
    }
}
