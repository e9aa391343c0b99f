//! A sharded MongoDB cluster.

use std::io;
use std::thread;

use crate::mongodb_command::{Document, Value, find};
use crate::mongodb_node::{Node, addresses};
use crate::mongodb_replicated::MongoDbReplicaSet;

/// Makes a shard delete a moved chunk immediately. By default, the shard keeps the chunk for a long time, during which
/// the chunk cannot move back.
const SHARD: &str = "--shardsvr --setParameter orphanCleanupDelaySecs=0";

/// A private cluster of a config server, two shards and two routers. Shards and routers have the numbers 0 and 1.
///
/// The folder that `scripts/program mongodb` prints must be on the `PATH`. Methods that wait panic after five minutes.
/// Methods that take a `namespace`, such as `shop.invoices`, need router 0 to be running.
#[derive(Debug)]
pub struct MongoDbCluster {
    routers: [Node; 2],
    shards: [MongoDbReplicaSet; 2],
    _config_server: MongoDbReplicaSet,
}

impl MongoDbCluster {
    /// Starts a cluster whose shards have one node each.
    pub fn start() -> Self {
        Self::start_with([1, 1], "")
    }

    /// Starts a cluster with `sizes[n]` nodes in shard `n`. The shards' nodes get the additional `arguments`, which are
    /// separated by spaces.
    pub fn start_with(sizes: [usize; 2], arguments: &str) -> Self {
        let arguments = format!("{SHARD} {arguments}");
        let config_server = MongoDbReplicaSet::launch("config", 1, "--configsvr");
        let shards = [0, 1].map(|shard| MongoDbReplicaSet::launch(&format!("shard{shard}"), sizes[shard], &arguments));
        let routers = thread::scope(|scope| {
            for shard in &shards {
                scope.spawn(|| shard.form());
            }
            config_server.form();
            [(); 2].map(|()| Node::router(&config_server.seed_list()))
        });
        for shard in &shards {
            routers[0].insist(&Document::of("addShard", shard.seed_list().as_str()));
        }
        routers[1].wait_for_answer();
        Self {
            routers,
            shards,
            _config_server: config_server,
        }
    }

    /// Returns the URL of a database. It names both routers, and has no options.
    pub fn url(&self, database: &str) -> String {
        format!("mongodb://{}/{database}", addresses(&self.routers))
    }

    /// Returns the host and the port of each router.
    pub fn router_addresses(&self) -> Vec<String> {
        self.routers.iter().map(Node::address).collect()
    }

    /// Returns the port of each router, on `127.0.0.1`.
    pub fn router_ports(&self) -> Vec<u16> {
        self.routers.iter().map(Node::port).collect()
    }

    /// Returns a shard.
    pub fn shard(&self, shard: usize) -> &MongoDbReplicaSet {
        &self.shards[shard]
    }

    /// Returns a shard, to kill its nodes.
    pub fn shard_mut(&mut self, shard: usize) -> &mut MongoDbReplicaSet {
        &mut self.shards[shard]
    }

    /// Kills a router with `SIGKILL`.
    pub fn kill_router(&mut self, router: usize) {
        self.routers[router].kill();
    }

    /// Starts a killed router again, and waits until it responds.
    pub fn start_router_again(&mut self, router: usize) {
        self.routers[router].start_again();
    }

    /// Shards a collection by the hash of a field. If the collection is empty, each shard gets half of the hashes.
    pub fn shard_collection(&self, namespace: &str, field: &str) {
        let key = Document::of(field, "hashed");
        self.routers[0].insist(&Document::of("shardCollection", namespace).with("key", key));
    }

    /// Returns the namespaces of a database's sharded collections, in alphabetical order.
    pub fn sharded_collections(&self, database: &str) -> Vec<String> {
        let names = Document::of("$gt", format!("{database}.").as_str()).with("$lt", format!("{database}/").as_str());
        let filter = Document::of("_id", names).with("unsplittable", Document::of("$ne", true));
        let collections = self.routers[0].retry(|| self.read_config("collections", filter.clone()));
        let namespaces = collections.iter().filter_map(|collection| collection.text("_id"));
        let mut namespaces: Vec<String> = namespaces.map(str::to_owned).collect();
        namespaces.sort();
        namespaces
    }

    /// Moves a chunk of a sharded collection to the other shard. `choice` selects the chunk, and may be any number.
    pub fn move_chunk(&self, namespace: &str, choice: usize) {
        let router = &self.routers[0];
        let chunk = router.retry(|| self.chunk(namespace, choice));
        let other = &self.shards[usize::from(chunk.text("shard") == Some(self.shards[0].name()))];
        let bounds = Value::array(["min", "max"].into_iter().filter_map(|bound| chunk.get(bound).cloned()));
        let command = Document::of("moveChunk", namespace).with("bounds", bounds);
        // Retry, because the move fails while a long transaction holds a lock on the collection.
        router.insist(&command.with("to", other.name()));
    }

    fn chunk(&self, namespace: &str, choice: usize) -> io::Result<Document> {
        let not_sharded = || io::Error::other(format!("{namespace} is not sharded"));
        let collections = self.read_config("collections", Document::of("_id", namespace))?;
        let id = collections.first().and_then(|collection| collection.get("uuid"));
        let mut chunks = self.read_config("chunks", Document::of("uuid", id.ok_or_else(not_sharded)?.clone()))?;
        let chosen = choice.checked_rem(chunks.len()).ok_or_else(not_sharded)?;
        Ok(chunks.swap_remove(chosen))
    }

    fn read_config(&self, collection: &str, filter: Document) -> io::Result<Vec<Document>> {
        find(self.routers[0].port(), "config", collection, filter)
    }
}
