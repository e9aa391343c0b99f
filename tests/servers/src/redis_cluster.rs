//! A Redis Cluster.

use crate::redis::{Redis, addresses};
use crate::shell::Folder;

const PRIMARIES: usize = 3;
const SLOTS: usize = 16_384;

/// Three durable primaries with one replica each. The nodes `n` and `n + 3` have the same data.
///
/// The methods panic if the servers do not reach the expected state within five minutes.
#[derive(Debug)]
pub struct RedisCluster {
    nodes: [Redis; 2 * PRIMARIES],
}

impl RedisCluster {
    /// Starts the servers, and gives each primary a third of the hash slots.
    pub fn start() -> Self {
        Self::start_program("redis-server")
    }

    /// Like [`start`](Self::start), with Valkey.
    pub fn start_valkey() -> Self {
        Self::start_program("valkey-server")
    }

    fn start_program(program: &str) -> Self {
        // A short node timeout makes failovers fast. It would also soon make a replica count as too stale to promote,
        // so we turn that check off.
        const SETTINGS: &str = "cluster-enabled yes\n\
            cluster-node-timeout 3000\n\
            cluster-replica-validity-factor 0\n\
            cluster-allow-replica-migration no\n";
        let nodes = std::array::from_fn(|_| Redis::start_with_file(Folder::new(), program, SETTINGS, &Redis::DURABLE));
        let cluster = Self { nodes };
        for (number, node) in cluster.nodes.iter().enumerate() {
            node.run(&format!("CLUSTER SET-CONFIG-EPOCH {}", number + 1));
            if number < PRIMARIES {
                let (first, end) = (SLOTS * number / PRIMARIES, SLOTS * (number + 1) / PRIMARIES);
                node.run(&format!("CLUSTER ADDSLOTSRANGE {first} {}", end - 1));
            }
            for other in &cluster.nodes[..number] {
                node.run(&format!("CLUSTER MEET 127.0.0.1 {} {}", other.port(), other.bus_port));
            }
        }
        for (primary, replica) in cluster.pairs() {
            let replicate = format!("CLUSTER REPLICATE {}", primary.run("CLUSTER MYID"));
            replica.wait_until("the replication", || replica.run(&replicate) == "OK");
        }
        cluster.wait_until_healthy();
        cluster
    }

    /// Returns the URL that names all nodes.
    pub fn url(&self) -> String {
        format!("redis+cluster://{}", addresses(&self.nodes))
    }

    /// Returns a node.
    pub fn node(&self, node: usize) -> &Redis {
        &self.nodes[node]
    }

    /// Waits until a node serves a key, and returns its number.
    pub fn primary_of(&self, key: &str) -> usize {
        let serves = |node: &Redis| node.run_words(["EXISTS", key]).parse::<u8>().is_ok();
        let mut primary = None;
        self.nodes[0].wait_until("a primary", || {
            primary = self.nodes.iter().position(serves);
            primary.is_some()
        });
        primary.unwrap_or_default()
    }

    /// Kills a node (SIGKILL).
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].kill();
    }

    /// Starts a killed node again.
    pub fn start_again(&mut self, node: usize) {
        self.nodes[node].start_again();
    }

    /// Promotes the replica of the primary that serves a key, while that primary is running.
    pub fn fail_over(&self, key: &str) {
        self.wait_until_healthy();
        let replica = &self.nodes[partner(self.primary_of(key))];
        let mut looks = 0;
        replica.wait_until("the failover", || {
            // Repeat the command periodically, because the replica abandons a failover after five seconds.
            if looks % 60 == 0 {
                replica.run("CLUSTER FAILOVER");
            }
            looks += 1;
            replica.is_primary()
        });
        self.wait_until_healthy();
    }

    /// Kills the primary that serves a key, and waits until its replica is promoted. Returns the killed node.
    pub fn crash_primary(&mut self, key: &str) -> usize {
        self.wait_until_healthy();
        let old = self.primary_of(key);
        self.kill(old);
        let replica = &self.nodes[partner(old)];
        replica.wait_until("the failover", || replica.is_primary());
        old
    }

    /// Moves the hash slot of a key to the next primary, in the same steps as `redis-cli --cluster reshard`.
    pub fn move_slot(&self, key: &str) {
        self.move_slot_with(key, || {});
    }

    /// Like [`move_slot`](Self::move_slot), but calls `halfway` when half of the slot's keys have moved.
    pub fn move_slot_with(&self, key: &str, halfway: impl FnOnce()) {
        self.wait_until_healthy();
        let from = self.primary_of(key);
        let next = (from + 1) % PRIMARIES;
        let to = if self.nodes[next].is_primary() {
            next
        } else {
            partner(next)
        };
        let (source, target) = (&self.nodes[from], &self.nodes[to]);
        let slot = source.run_words(["CLUSTER", "KEYSLOT", key]);
        let set_slot = |node: &Redis, state: &str, other: &Redis| {
            let command = format!("CLUSTER SETSLOT {slot} {state} {}", other.run("CLUSTER MYID"));
            node.wait_until(&command, || node.run(&command) == "OK");
        };
        let count_keys = || source.run(&format!("CLUSTER COUNTKEYSINSLOT {slot}")).parse::<usize>();
        let move_keys = |count: usize| {
            let keys = source.run(&format!("CLUSTER GETKEYSINSLOT {slot} {}", count.min(5_000)));
            let port = target.port().to_string();
            let migrate = ["MIGRATE", "127.0.0.1", &port, "", "0", "30000", "REPLACE", "KEYS"];
            source.run_words(migrate.into_iter().chain(keys.lines()));
        };

        set_slot(target, "IMPORTING", source);
        set_slot(source, "MIGRATING", target);
        move_keys(count_keys().unwrap_or_default() / 2);
        halfway();
        source.wait_until("the move of the last key", || {
            move_keys(usize::MAX);
            count_keys() == Ok(0)
        });
        set_slot(target, "NODE", target);
        set_slot(source, "NODE", target);
        self.wait_until_healthy();
    }

    /// Waits until each primary has its replica, and all nodes agree on their roles and slots.
    pub fn wait_until_healthy(&self) {
        self.nodes[0].wait_until("the cluster", || {
            let first = view(&self.nodes[0]);
            let agrees = |node: &Redis| view(node) == first && node.run("CLUSTER INFO").contains("cluster_state:ok");
            self.nodes.iter().all(agrees) && self.pairs().all(|(a, b)| b.follows(a) || a.follows(b))
        });
    }

    fn pairs(&self) -> impl Iterator<Item = (&Redis, &Redis)> {
        self.nodes.iter().zip(&self.nodes[PRIMARIES..])
    }
}

/// Returns the other node that has the same data.
const fn partner(node: usize) -> usize {
    (node + PRIMARIES) % (2 * PRIMARIES)
}

/// Returns what a node knows about all nodes: their ids, flags, primaries and slots.
fn view(node: &Redis) -> Vec<String> {
    let nodes = node.run("CLUSTER NODES").replace("myself,", "");
    let lasting_columns = |line: &str| {
        let columns = line.split_inclusive(' ').enumerate();
        let columns = columns.filter(|(column, _)| matches!(column, 0 | 2 | 3 | 8..));
        columns.map(|(_, text)| text).collect()
    };
    let mut view: Vec<String> = nodes.lines().map(lasting_columns).collect();
    view.sort();
    view
}
