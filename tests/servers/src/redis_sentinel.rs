//! Redis with Sentinel.

use crate::host::Host;
use crate::redis::{Redis, addresses};
use crate::shell::Folder;

/// A durable primary, its replica, and three sentinels. The nodes have the numbers 0 and 1.
///
/// The methods panic if the servers do not reach the expected state within five minutes.
#[derive(Debug)]
pub struct RedisSentinel {
    sentinels: [Redis; 3],
    nodes: [Redis; 2],
}

impl RedisSentinel {
    /// Starts the servers, and waits until a failover is possible.
    pub fn start() -> Self {
        let primary = start_on(Host::ALL[0], "", &Redis::DURABLE);
        let address = format!("127.0.0.1 {}", primary.port());
        let replica = start_on(Host::ALL[1], &format!("replicaof {address}\n"), &Redis::DURABLE);
        let configuration = format!(
            "sentinel monitor main {address} 2\n\
             sentinel down-after-milliseconds main 3000\n\
             sentinel failover-timeout main 4000\n"
        );
        let sentinels = Host::ALL.map(|host| {
            let sentinel = start_on(host, &configuration, &["--sentinel"]);
            // Poll more often. Also raise the threshold for TILT mode, in which a sentinel on a busy machine stops
            // acting for 30 seconds.
            sentinel.run("SENTINEL DEBUG INFO-PERIOD 500 PUBLISH-PERIOD 500 TILT-TRIGGER 60000");
            sentinel
        });
        let nodes = [primary, replica];
        let servers = Self { sentinels, nodes };
        servers.wait_until_healthy();
        servers
    }

    /// Returns the URL that names the sentinels.
    pub fn url(&self) -> String {
        format!("redis+sentinel://{}/main", addresses(&self.sentinels))
    }

    /// Returns a node.
    pub fn node(&self, node: usize) -> &Redis {
        &self.nodes[node]
    }

    /// Waits until the sentinels agree on the primary, and returns its number.
    pub fn primary(&self) -> usize {
        let mut primary = None;
        self.sentinels[0].wait_until("a primary", || {
            primary = self.agreed_primary();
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

    /// Promotes the replica while the primary is running. When this method returns, the old primary may still accept
    /// writes.
    pub fn fail_over(&self) {
        self.wait_until_healthy();
        let (replica, sentinel) = (1 - self.primary(), &self.sentinels[0]);
        sentinel.wait_until("the failover", || {
            // Repeat the command, because the sentinel rejects it while a failover is running, and can abort a failover
            // on a busy machine.
            if !self.nodes[replica].is_primary() {
                sentinel.run("SENTINEL FAILOVER main");
            }
            self.agreed_primary() == Some(replica)
        });
    }

    /// Kills the primary, and waits until the sentinels have promoted the replica. Returns the killed node.
    pub fn crash_primary(&mut self) -> usize {
        self.wait_until_healthy();
        let old = self.primary();
        self.kill(old);
        self.sentinels[0].wait_until("the failover", || self.agreed_primary() == Some(1 - old));
        old
    }

    /// Waits until `node` reports itself as the primary. During a network partition, the old primary does so too.
    pub fn wait_for_promotion(&self, node: usize) {
        self.sentinels[node].wait_until("the failover", || self.nodes[node].is_primary());
    }

    /// Waits until the replica follows the primary, and the sentinels have discovered the replica and each other.
    pub fn wait_until_healthy(&self) {
        let knows_all = |sentinel: &Redis| {
            sentinel.run("SENTINEL MASTER main").contains("num-other-sentinels\n2")
                && sentinel
                    .run("SENTINEL REPLICAS main")
                    .contains("master-link-status\nok")
        };
        let is_followed = |primary: usize| self.nodes[1 - primary].follows(&self.nodes[primary]);
        self.sentinels[0].wait_until("the replication", || {
            self.agreed_primary().is_some_and(is_followed) && self.sentinels.iter().all(knows_all)
        });
    }

    fn agreed_primary(&self) -> Option<usize> {
        let ask = |sentinel: &Redis| sentinel.run("SENTINEL GET-MASTER-ADDR-BY-NAME main");
        let answers = self.sentinels.each_ref().map(ask);
        let is_named = |node: &Redis| answers.iter().all(|answer| answer.ends_with(&node.port().to_string()));
        self.nodes.iter().position(is_named)
    }
}

fn start_on(host: Host, configuration: &str, settings: &[&str]) -> Redis {
    Redis::start_with_file(Folder::on(host), "redis-server", configuration, settings)
}
