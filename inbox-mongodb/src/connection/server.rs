//! Reads the server's topology and clock, and validates the write concern.

use inbox_core::{Error, ErrorKind, Result};
use mongodb::bson::oid::ObjectId;
use mongodb::bson::{DateTime, Document, doc};
use mongodb::options::{Acknowledgment, WriteConcern};

use super::Connection;
use crate::error::During;
use crate::schema::Topology;

/// The response of a primary or `mongos` router to the `hello` command.
pub(crate) struct Hello(Document);

impl Hello {
    pub(crate) fn topology(&self) -> Result<Topology> {
        if self.0.get_str("msg").is_ok_and(|role| role == "isdbgrid") {
            return Ok(Topology::Cluster);
        }
        if self.0.contains_key("setName") {
            return Ok(Topology::ReplicaSet);
        }
        Err(Error::new(
            ErrorKind::InvalidInput,
            "the MongoDB server is not in a replica set, so it has no transactions; one server is enough for a replica \
             set: start mongod with `--replSet main`, and run `rs.initiate()` once in mongosh",
        ))
    }

    pub(crate) fn now(&self) -> Result<DateTime> {
        let now = self.0.get_datetime("localTime").copied();
        now.map_err(|_| Error::new(ErrorKind::Store, "the server does not tell its time; is it MongoDB?"))
    }

    /// Returns the server's process id and election id, which change on a restart and on an election, respectively.
    pub(crate) fn term(&self) -> Vec<String> {
        let version = self.0.get_document("topologyVersion");
        let process = version.and_then(|version| version.get_object_id("processId"));
        let election = self.0.get_object_id("electionId");
        process.into_iter().chain(election).map(ObjectId::to_hex).collect()
    }
}

impl Connection {
    pub(crate) async fn hello(&self) -> Result<Hello> {
        let response = self.database.run_command(doc! { "hello": 1 }).await;
        response.during("reach MongoDB").map(Hello)
    }

    pub(crate) async fn now(&self) -> Result<DateTime> {
        self.hello().await?.now()
    }
}

/// Rejects a write concern under which a commit can be lost. `None` is accepted, and means the server's default.
pub(crate) fn require_majority(concern: Option<&WriteConcern>) -> Result<()> {
    let weak = match concern.map(|concern| (&concern.w, concern.journal)) {
        None | Some((None, None) | (Some(Acknowledgment::Majority), None | Some(true))) => return Ok(()),
        Some((Some(Acknowledgment::Nodes(nodes)), _)) => format!("w={nodes}"),
        Some((Some(Acknowledgment::Custom(name)), _)) => format!("w={name}"),
        Some((_, journal)) => format!("journal={}", journal.unwrap_or_default()),
    };
    let message = format!(
        "the client has the write concern {weak}, so a failover can lose the effects of acknowledged messages; use \
         `w=majority` in the URL or the client's options, without `journal=false`"
    );
    Err(Error::new(ErrorKind::InvalidInput, message))
}
