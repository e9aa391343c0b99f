//! A MongoDB replica set.

use crate::mongodb_command::{Document, Value};
use crate::mongodb_node::{Node, addresses};

/// A private replica set. Its nodes are numbered from 0. Tests can use their fail points.
///
/// The folder that `scripts/program mongodb` prints must be on the `PATH`. Methods that wait panic after five minutes.
#[derive(Debug)]
pub struct MongoDbReplicaSet {
    name: String,
    nodes: Vec<Node>,
}

impl MongoDbReplicaSet {
    /// Starts three nodes, and waits until one is the primary and the others follow it.
    pub fn start() -> Self {
        Self::start_with("")
    }

    /// Starts three nodes with additional arguments, separated by spaces.
    pub fn start_with(arguments: &str) -> Self {
        let set = Self::launch("main", 3, arguments);
        set.form();
        set
    }

    /// Starts the processes without waiting for them.
    pub(crate) fn launch(name: &str, size: usize, arguments: &str) -> Self {
        let nodes = (0..size).map(|_| Node::server(&format!("--replSet {name} {arguments}")));
        Self {
            name: name.to_owned(),
            nodes: nodes.collect(),
        }
    }

    /// Initiates the replica set, and waits until it has a primary.
    pub(crate) fn form(&self) {
        initiate(&self.name, &self.nodes);
        self.nodes.iter().for_each(wait_until_member);
        self.elect();
    }

    /// Returns the replica set's name and addresses, in the format that `addShard` and `--configdb` expect.
    pub(crate) fn seed_list(&self) -> String {
        format!("{}/{}", self.name, addresses(&self.nodes))
    }

    /// Returns the URL of a database. It names all nodes, and has no options.
    pub fn url(&self, database: &str) -> String {
        format!("mongodb://{}/{database}", addresses(&self.nodes))
    }

    /// Returns the name of the replica set. In a cluster, this is also the shard's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the host and the port of each node.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(Node::address).collect()
    }

    /// Returns the port of each node, on `127.0.0.1`.
    pub fn ports(&self) -> Vec<u16> {
        self.nodes.iter().map(Node::port).collect()
    }

    /// Waits until a node accepts writes, and returns its number.
    pub fn primary(&self) -> usize {
        self.nodes[0].wait_for("a primary", || self.nodes.iter().position(Node::is_primary))
    }

    /// Kills a node with `SIGKILL`. If it was the primary, the others elect a new one after about ten seconds.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].kill();
    }

    /// Starts a killed node again, and waits until it is a secondary or the primary.
    pub fn start_again(&mut self, node: usize) {
        self.nodes[node].start_again();
        wait_until_member(&self.nodes[node]);
    }

    /// Holds an election now if there is no primary, and returns the primary. A majority must be running.
    pub fn elect(&self) -> usize {
        // A candidate loses if it lacks writes that the voters have.
        let wins = |node: &Node| node.run(Document::of("replSetStepUp", 1)).is_ok();
        self.nodes[0].wait_for("an election", || {
            (self.nodes.iter().any(Node::is_primary) || self.nodes.iter().any(wins)).then_some(())
        });
        self.primary()
    }

    /// Makes the primary step down, and returns the new one. A single node elects itself again.
    pub fn step_down(&self) -> usize {
        let is_alone = self.nodes.len() == 1;
        let command = Document::of("replSetStepDown", 60).with("force", is_alone);
        let command = command.with("secondaryCatchUpPeriodSecs", if is_alone { 0 } else { 10 });
        let old = self.nodes[0].retry(|| {
            let old = &self.nodes[self.primary()];
            old.run(command.clone()).map(|_| old)
        });
        if !is_alone {
            self.primary();
        }
        // Unfreeze the old primary. Otherwise, it would not stand for election for a minute.
        old.insist(&Document::of("replSetFreeze", 0));
        self.primary()
    }

    /// Stops the secondaries from replicating writes, so that no further write reaches a majority. They still vote. All
    /// nodes must be running.
    pub fn stop_replication(&self) {
        let primary = self.primary();
        for (_, node) in self.nodes.iter().enumerate().filter(|(node, _)| *node != primary) {
            node.insist(&replication_fail_point("alwaysOn"));
        }
    }

    /// Lets the running nodes replicate writes again.
    pub fn resume_replication(&self) {
        for node in &self.nodes {
            // Ignore errors. A killed node is unreachable, but loses its fail points anyway.
            let _ = node.run(replication_fail_point("off"));
        }
    }
}

/// Configures new nodes as a replica set.
pub(crate) fn initiate(name: &str, nodes: &[Node]) {
    nodes.iter().for_each(Node::wait_for_answer);
    let members = (0..).zip(nodes);
    let members = members.map(|(id, node)| Document::of("_id", id).with("host", node.address().as_str()));
    // Frequent heartbeats make the start faster. A shorter election timeout would depose primaries on a busy machine.
    let configuration = Document::of("_id", name)
        .with("members", Value::array(members))
        .with("settings", Document::of("heartbeatIntervalMillis", 500));
    nodes[0].insist(&Document::of("replSetInitiate", configuration));
}

fn wait_until_member(node: &Node) {
    node.wait_for("a member", || (node.is_secondary() || node.is_primary()).then_some(()));
}

fn replication_fail_point(mode: &str) -> Document {
    Document::of("configureFailPoint", "stopReplProducer").with("mode", mode)
}
