//! The servers of MongoDB, and what can happen to them. They are healthy again when a method returns.

use std::thread::sleep;
use std::time::Duration;

use fastrand::Rng;
use inbox_test_servers::{MongoDb, MongoDbCluster, MongoDbReplicaSet, Proxy};

const HOST: &str = "127.0.0.1";
const DATABASE: &str = "fault";

/// Shortens the waits, so that there are many faults, and they hit consumers that work:
///
/// - The transaction of a killed process blocks its documents until it expires, by default after 60 seconds.
/// - A move of a chunk begins again if open transactions outlast its wait, by default half a second.
/// - A restarted node repeats all writes since it last synced its files, by default up to 60 seconds ago.
const ARGUMENTS: &str = "--setParameter transactionLifetimeLimitSeconds=10 \
    --setParameter migrationLockAcquisitionMaxWaitMS=20000 --syncdelay 10";

pub(crate) enum Servers {
    Single(MongoDb),
    ReplicaSet(MongoDbReplicaSet),
    Cluster(Box<MongoDbCluster>),
}

impl Servers {
    pub(crate) fn single() -> Self {
        Self::Single(MongoDb::start_with(ARGUMENTS))
    }

    pub(crate) fn replica_set() -> Self {
        Self::ReplicaSet(MongoDbReplicaSet::start_with(ARGUMENTS))
    }

    pub(crate) fn cluster() -> Self {
        Self::Cluster(Box::new(MongoDbCluster::start_with([3, 3], ARGUMENTS)))
    }

    pub(crate) fn url(&self) -> String {
        url_of(self.ports())
    }

    /// Returns the ports to which clients connect.
    fn ports(&self) -> Vec<u16> {
        match self {
            Self::Single(server) => vec![server.port()],
            Self::ReplicaSet(set) => set.ports(),
            Self::Cluster(cluster) => cluster.router_ports(),
        }
    }

    /// Returns one proxy per port, and the URL to use. A replica set tells its clients the addresses of its nodes. The
    /// proxies replace these with their own.
    pub(crate) fn link(&self) -> (Vec<Proxy>, String) {
        let ports = self.ports();
        let proxies: Vec<Proxy> = ports.iter().map(|&port| Proxy::before(HOST, port)).collect();
        for proxy in &proxies {
            for (&port, its_proxy) in ports.iter().zip(&proxies) {
                proxy.replace_in_answers(address(port).into(), address(its_proxy.port()).into());
            }
        }
        let url = url_of(proxies.iter().map(Proxy::port));
        (proxies, url)
    }

    /// Returns the replica set, or one of the shards.
    fn replica_set_mut(&mut self, rng: &mut Rng) -> &mut MongoDbReplicaSet {
        match self {
            Self::Single(_) => unreachable!("there is only one node"),
            Self::ReplicaSet(set) => set,
            Self::Cluster(cluster) => cluster.shard_mut(rng.usize(..2)),
        }
    }

    fn cluster_mut(&mut self) -> &mut MongoDbCluster {
        let Self::Cluster(cluster) = self else {
            unreachable!("there are no routers and chunks")
        };
        cluster
    }

    /// Kills any node. If it is the primary, the others elect a new one in their own time.
    pub(crate) fn restart(&mut self, rng: &mut Rng) {
        if let Self::Single(server) = self {
            server.kill();
            return server.start_again();
        }
        let (set, node) = (self.replica_set_mut(rng), rng.usize(..3));
        set.kill(node);
        set.start_again(node);
        set.primary();
    }

    /// Kills a primary. The worst case: for a while, it shows commits that the secondaries never get.
    pub(crate) fn fail_over(&mut self, rng: &mut Rng) {
        let set = self.replica_set_mut(rng);
        let old = set.primary();
        set.stop_replication();
        sleep(Duration::from_millis(rng.u64(..4000)));
        set.kill(old);
        set.resume_replication();
        let new = set.elect();
        tracing::info!(set = set.name(), old, new, "the primary has changed");
        set.start_again(old);
    }

    pub(crate) fn step_down(&mut self, rng: &mut Rng) {
        self.replica_set_mut(rng).step_down();
    }

    pub(crate) fn kill_router(&mut self, outage: Duration, rng: &mut Rng) {
        let (cluster, router) = (self.cluster_mut(), rng.usize(..2));
        cluster.kill_router(router);
        sleep(outage);
        cluster.start_router_again(router);
    }

    /// Moves one chunk of each sharded collection.
    pub(crate) fn move_chunks(&mut self, rng: &mut Rng) {
        let cluster = self.cluster_mut();
        for namespace in cluster.sharded_collections(DATABASE) {
            cluster.move_chunk(&namespace, rng.usize(..));
            tracing::info!("a chunk of {namespace} has moved");
        }
    }
}

fn address(port: u16) -> String {
    format!("{HOST}:{port}")
}

fn url_of(ports: impl IntoIterator<Item = u16>) -> String {
    let addresses: Vec<String> = ports.into_iter().map(address).collect();
    format!("mongodb://{}/{DATABASE}", addresses.join(","))
}
