//! Creates the collections with their indexes, and finds out whether they are suitable.

use std::fmt::Write;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use futures_util::future::{try_join, try_join_all};
use inbox_core::store::try_rollback;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Result, SchemaVersion};
use mongodb::bson::{Bson, Document, doc};
use mongodb::options::{ReadPreference, SelectionCriteria};

use crate::MongoInbox;
use crate::error::{During, Meaning, NAMESPACE_NOT_FOUND, cause_of, code_of, convert};
use crate::schema::{Part, version_in};
use crate::server::Topology;

/// The server creates a missing collection by itself, without an error and without its indexes. So the store looks
/// again after this time.
const VERIFIED_FOR: Duration = Duration::from_secs(10);

const CANNOT_CREATE_INDEX: i32 = 67;
const INDEX_CONFLICTS: [i32; 2] = [85, 86];
const IS_A_VIEW: i32 = 166;

/// The indexes that a collection has, as `listIndexes` describes them.
pub(crate) struct Indexes {
    part: Part,
    namespace: String,
    found: Vec<Document>,
}

impl Indexes {
    pub(crate) fn version(&self) -> Option<SchemaVersion> {
        let names = self.found.iter().filter_map(|index| index.get_str("name").ok());
        names.filter_map(version_in).max()
    }

    fn missing(&self, topology: Topology) -> Vec<Document> {
        let mut needed = self.part.indexes(topology);
        needed.retain(|needed| !self.found.iter().any(|found| is_the_same(found, needed)));
        needed
    }

    /// Fails for what `setup` cannot repair.
    fn require_harmless(&self) -> Result<()> {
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
        self.require_harmless()?;
        let (namespace, missing) = (&self.namespace, self.missing(topology));
        let Some(index) = missing.first() else { return Ok(()) };
        let mut message = if self.found.is_empty() {
            format!("the collection {namespace} does not exist")
        } else {
            let name = index.get_str("name").unwrap_or_default();
            format!("the collection {namespace} lacks the index {name}")
        };
        message.push_str("; call `setup` or run `inbox setup`");
        if topology == Topology::Cluster && !self.found.is_empty() {
            let _ = write!(message, "; before that, {}", self.part.sharding());
        }
        Err(Error::new(ErrorKind::Schema, message))
    }
}

fn is_the_same(found: &Document, needed: &Document) -> bool {
    // The numbers in a key can have any type.
    let fields = |index: &Document| Some(index.get_document("key").ok()?.keys().cloned().collect::<Vec<_>>());
    let options = ["name", "unique", "partialFilterExpression", "collation", "hidden"];
    fields(found) == fields(needed) && options.iter().all(|option| found.get(option) == needed.get(option))
}

fn unsuitable(namespace: &str, why: &str) -> Error {
    let message = format!("the collection {namespace} is not suitable: {why}, and call `setup` again");
    Error::new(ErrorKind::Schema, message)
}

impl MongoInbox {
    /// Returns the commands for `mongosh` that do what [`setup`](inbox_core::Upkeep::setup) does, for a privileged
    /// user.
    pub fn setup_script(&self) -> String {
        let quoted = |name: &str| format!("{name:?}");
        let mut script = format!("const inbox = db.getSiblingDB({});\n", quoted(self.database().name()));
        for part in Part::ALL {
            let (name, everywhere) = (quoted(part.of(self).name()), part.indexes(Topology::ReplicaSet));
            for mut index in part.indexes(Topology::Cluster) {
                if !everywhere.contains(&index) {
                    script.push_str("if (db.hello().msg === \"isdbgrid\") ");
                }
                let key = index.remove("key").unwrap_or(Bson::Null);
                let _ = writeln!(script, "inbox.getCollection({name}).createIndex({key}, {index});");
            }
        }
        script
    }

    pub(crate) async fn indexes(&self, part: Part) -> Result<Indexes> {
        let collection = part.of(self);
        let namespace = collection.namespace().to_string();
        let list = self
            .database()
            .run_cursor_command(doc! { "listIndexes": collection.name() });
        let action = format!("use listIndexes on {namespace}");
        let found = match list.selection_criteria(primary()).await {
            Ok(cursor) => cursor.try_collect().await.during(&action)?,
            Err(error) => match code_of(&error) {
                Some(NAMESPACE_NOT_FOUND) => Vec::new(),
                Some(IS_A_VIEW) => return Err(unsuitable(&namespace, "it is a view; drop or rename it")),
                _ => return Err(convert(&action, &error)),
            },
        };
        Ok(Indexes { part, namespace, found })
    }

    /// Fails unless the server and the collections were suitable a moment ago.
    pub(crate) async fn require_setup(&self) -> Result<()> {
        let verified_at = *self.0.verified_at.lock();
        match verified_at {
            Some(at) if at.elapsed() < VERIFIED_FOR => Ok(()),
            _ => Box::pin(self.verify()).await,
        }
    }

    pub(crate) async fn verify(&self) -> Result<()> {
        let verified = async {
            let indexes = try_join_all(Part::REQUIRED.map(|part| self.indexes(part)));
            let (topology, indexes) = try_join(async { self.hello().await?.topology() }, indexes).await?;
            indexes.iter().try_for_each(|found| found.require_suitable(topology))?;
            match topology {
                Topology::ReplicaSet => Ok(()),
                Topology::Cluster => self.prepare_lookups().await,
            }
        };
        let verified = verified.await;
        *self.0.verified_at.lock() = verified.is_ok().then(Instant::now);
        verified
    }

    /// For a `$lookup`, a shard must know where the pending messages are. If it first has to ask in a transaction, it
    /// aborts that.
    async fn prepare_lookups(&self) -> Result<()> {
        let (pending, nothing) = (&self.0.pending, doc! { "$match": { "_id": 0 } });
        let pipeline = [
            nothing.clone(),
            doc! { "$facet": { "none": [&nothing] } },
            doc! { "$lookup": { "from": pending.name(), "pipeline": [&nothing], "as": "none" } },
        ];
        let action = format!("read {}", pending.namespace());
        pending.aggregate(pipeline).await.during(&action).map(drop)
    }

    pub(crate) async fn set_up(&self) -> Result<()> {
        let topology = self.hello().await?.topology()?;
        // The version comes first, so that nothing is added to the data of a newer one.
        for part in [Part::Pending, Part::Records] {
            self.create(part, topology).await?;
        }
        match self.create(Part::Checkpoints, topology).await {
            Err(error) if error.kind() == ErrorKind::Denied => tracing::debug!(%error, "there are no checkpoints"),
            created => created?,
        }
        self.verify().await?;
        match try_rollback(self, &ConsumerGroup::internal()).await {
            // An administrator may be allowed to create indexes, but not to write.
            Err(error) if error.kind() == ErrorKind::Denied => Ok(()),
            tried => tried,
        }
    }

    async fn create(&self, part: Part, topology: Topology) -> Result<()> {
        let indexes = self.indexes(part).await?;
        indexes.require_harmless()?;
        let (namespace, missing) = (&indexes.namespace, indexes.missing(topology));
        if missing.is_empty() {
            return Ok(());
        }
        let create = doc! {
            "createIndexes": part.of(self).name(),
            "indexes": missing,
            "commitQuorum": "majority",
            "writeConcern": { "w": "majority" },
        };
        let Err(error) = self.database().run_command(create).await else {
            return Ok(());
        };
        let refusal = match code_of(&error) {
            Some(CANNOT_CREATE_INDEX) if topology == Topology::Cluster => unsuitable(namespace, part.sharding()),
            Some(code) if INDEX_CONFLICTS.contains(&code) => unsuitable(
                namespace,
                "another index has the name or the fields of one that the inbox needs; drop it",
            ),
            _ if Meaning::of(&error) == Meaning::Privilege => {
                let message = format!(
                    "the user lacks createIndex on {namespace}; grant it, or run this in mongosh as a privileged \
                     user:\n{}",
                    self.setup_script()
                );
                Error::new(ErrorKind::Denied, message)
            }
            _ => return Err(convert(&format!("create the indexes of {namespace}"), &error)),
        };
        Err(refusal.with_source(cause_of(&error)))
    }
}

pub(crate) fn primary() -> SelectionCriteria {
    SelectionCriteria::ReadPreference(ReadPreference::Primary)
}
