//! A RabbitMQ cluster.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::sync::Arc;

use crate::rabbitmq::{Epmd, RabbitMq};

/// The secret that the nodes of a cluster share. The first node creates it.
const COOKIE: &str = ".erlang.cookie";

/// Three private RabbitMQ nodes, numbered from 0.
///
/// A quorum queue has a member on each node. A classic queue lives on the node through which it was declared.
#[derive(Debug)]
pub struct RabbitMqCluster {
    nodes: [RabbitMq; Self::NODES],
}

impl RabbitMqCluster {
    /// The number of nodes.
    pub const NODES: usize = 3;

    /// Starts the nodes, one after the other, with the user `guest`.
    ///
    /// # Panics
    ///
    /// Panics if RabbitMQ is not installed, or a node does not start within seven minutes or does not join.
    pub fn start() -> Self {
        let epmd = Epmd::start();
        let first = RabbitMq::start_node(&name(0), Arc::clone(&epmd), |_| String::new());
        let [second, third] = [1, 2].map(|node| {
            RabbitMq::start_node(&name(node), Arc::clone(&epmd), |folder| {
                copy_cookie(first.folder(), folder).unwrap_or_else(|error| panic!("{COOKIE}: {error}"));
                let peers = (0..=node)
                    .map(|peer| format!("cluster_formation.classic_config.nodes.{} = {}\n", peer + 1, name(peer)));
                peers.collect()
            })
        });
        // Check the membership, because a node that cannot join the cluster starts on its own.
        let members = first.ctl(&["eval", "nodes()."]);
        for (node, server) in [(1, &second), (2, &third)] {
            let has_joined = members.contains(&name(node));
            assert!(has_joined, "node {node} did not join; its log:\n{}", server.log());
        }
        Self {
            nodes: [first, second, third],
        }
    }

    /// Returns the URLs of all nodes, in their order.
    pub fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(RabbitMq::url).collect()
    }

    /// Returns a node.
    pub const fn node(&self, node: usize) -> &RabbitMq {
        &self.nodes[node]
    }

    /// Kills a node (SIGKILL), and waits until it has exited.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].kill();
    }

    /// Starts a [killed](Self::kill) node again, with the same data and port, and waits until it accepts connections.
    ///
    /// # Panics
    ///
    /// Panics if it does not start within seven minutes. It may wait for other killed nodes, so kill one at a time.
    pub fn start_again(&mut self, node: usize) {
        self.nodes[node].start_again();
    }
}

fn name(node: usize) -> String {
    format!("node{node}@localhost")
}

/// Copies the Erlang cookie. Erlang accepts the file only if no other user can read it.
fn copy_cookie(from: &Path, to: &Path) -> io::Result<()> {
    let owner = fs::metadata(to)?;
    fs::copy(from.join(COOKIE), to.join(COOKIE))?;
    chown(to.join(COOKIE), Some(owner.uid()), Some(owner.gid()))
}
