//! Creates the collections with their indexes. That is also the migration, because documents of every earlier schema
//! are valid as they are.

use std::fmt::Write;

use inbox_core::store::try_rollback;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Result};
use mongodb::bson::{Bson, doc};

use crate::connection::unsuitable;
use crate::error::{During, ErrorClass, cause_of, code_of, convert};
use crate::schema::{CollectionKind, OBSOLETE, Topology};
use crate::store::MongoInbox;

const INDEX_NOT_FOUND: i32 = 27;
const CANNOT_CREATE_INDEX: i32 = 67;
const INDEX_CONFLICTS: [i32; 2] = [85, 86];

impl MongoInbox {
    /// Returns a `mongosh` script that is equivalent to [`setup`](inbox_core::Upkeep::setup), for a privileged user to
    /// run.
    pub fn setup_script(&self) -> String {
        let quoted = |name: &str| format!("{name:?}");
        let mut script = format!("const inbox = db.getSiblingDB({});\n", quoted(self.database().name()));
        for kind in CollectionKind::ALL {
            let name = quoted(self.0.collection(kind).name());
            let everywhere = kind.indexes(Topology::ReplicaSet);
            for mut index in kind.indexes(Topology::Cluster) {
                if !everywhere.contains(&index) {
                    script.push_str("if (db.hello().msg === \"isdbgrid\") ");
                }
                let key = index.remove("key").unwrap_or(Bson::Null);
                let _ = writeln!(script, "inbox.getCollection({name}).createIndex({key}, {index});");
            }
        }
        let pending = format!("inbox.getCollection({})", quoted(self.0.pending.name()));
        let _ = writeln!(
            script,
            "for (const {{ name }} of {pending}.getIndexes())\n  \
             if ({OBSOLETE:?}.includes(name)) {pending}.dropIndex(name);"
        );
        script
    }

    pub(crate) async fn set_up(&self) -> Result<()> {
        let topology = self.0.hello().await?.topology()?;
        // Start with the pending collection, whose indexes hold the schema version, so that we fail before changing a
        // database that has a newer schema.
        for kind in [CollectionKind::Pending, CollectionKind::Records] {
            self.create(kind, topology).await?;
        }
        self.drop_obsolete().await?;
        match self.create(CollectionKind::Checkpoints, topology).await {
            Err(error) if error.kind() == ErrorKind::Denied => tracing::debug!(%error, "there are no checkpoints"),
            created => created?,
        }
        self.0.verify().await?;
        match try_rollback(self, &ConsumerGroup::internal()).await {
            // `try_rollback` tests the store with a write. Skip the test if it is denied, because the user running
            // setup may be allowed to create indexes but not to write documents.
            Err(error) if error.kind() == ErrorKind::Denied => Ok(()),
            tried => tried,
        }
    }

    /// Drops the indexes of older schemas. They only slow down writes, so they stay if the user may not drop them.
    async fn drop_obsolete(&self) -> Result<()> {
        for name in self.0.indexes(CollectionKind::Pending).await?.obsolete() {
            match self.0.pending.drop_index(name).await {
                Err(error) if ErrorClass::of(&error) == ErrorClass::Privilege => break,
                // A concurrent `setup` was faster.
                Err(error) if code_of(&error) == Some(INDEX_NOT_FOUND) => {}
                dropped => dropped.during(&format!("drop the index {name}"))?,
            }
        }
        Ok(())
    }

    async fn create(&self, kind: CollectionKind, topology: Topology) -> Result<()> {
        let indexes = self.0.indexes(kind).await?;
        indexes.require_repairable()?;
        let namespace = &indexes.namespace;
        let missing = indexes.missing(topology);
        if missing.is_empty() {
            return Ok(());
        }
        let create = doc! {
            "createIndexes": self.0.collection(kind).name(),
            "indexes": missing,
            "commitQuorum": "majority",
            "writeConcern": { "w": "majority" },
        };
        let Err(error) = self.database().run_command(create).await else {
            return Ok(());
        };
        let rejection = match code_of(&error) {
            Some(CANNOT_CREATE_INDEX) if topology == Topology::Cluster => unsuitable(namespace, kind.sharding()),
            Some(code) if INDEX_CONFLICTS.contains(&code) => unsuitable(
                namespace,
                "another index has the name or the fields of one that the inbox needs; drop it",
            ),
            _ if ErrorClass::of(&error) == ErrorClass::Privilege => {
                let message = format!(
                    "the user lacks createIndex on {namespace}; grant it, or run this in mongosh as a privileged \
                     user:\n{}",
                    self.setup_script()
                );
                Error::new(ErrorKind::Denied, message)
            }
            _ => return Err(convert(&format!("create the indexes of {namespace}"), &error)),
        };
        Err(rejection.with_source(cause_of(&error)))
    }
}
