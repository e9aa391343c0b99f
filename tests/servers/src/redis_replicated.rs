//! A Redis server with an asynchronous replica.

use crate::{Proxy, Redis, unique_name};

/// A durable primary and its replica, behind a proxy that forwards to the primary.
///
/// All methods block until the servers are in the new state, and panic if that takes longer than five minutes.
#[derive(Debug)]
pub struct ReplicatedRedis {
    primary: Redis,
    replica: Redis,
    for_clients: Proxy,
    for_replica: Proxy,
}

impl ReplicatedRedis {
    /// Starts both servers.
    pub fn start() -> Self {
        let [primary, replica] = [(); 2].map(|()| Redis::start(&Redis::DURABLE));
        let [for_clients, for_replica] = [(); 2].map(|()| Proxy::before("127.0.0.1", primary.port()));
        let servers = Self {
            primary,
            replica,
            for_clients,
            for_replica,
        };
        servers.follow();
        servers
    }

    /// Returns the URL of the proxy.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/", self.for_clients.port())
    }

    /// Crashes the primary and starts it again.
    pub fn restart_primary(&mut self) {
        self.primary.kill();
        self.primary.start_again();
    }

    /// Waits until the replica has all writes so far, and then stops replication.
    pub fn begin_lag(&self) {
        let mark = unique_name();
        self.primary.run(&format!("SET replicated {mark}"));
        self.replica
            .wait_until("the replication", || self.replica.run("GET replicated") == mark);
        self.for_replica.silence(true);
    }

    /// Kills the primary, and promotes the replica. The old primary becomes its replica.
    pub fn fail_over(&mut self) {
        self.primary.kill();
        self.replica.run("REPLICAOF NO ONE");
        std::mem::swap(&mut self.primary, &mut self.replica);
        for proxy in [&self.for_replica, &self.for_clients] {
            proxy.cut();
            proxy.silence(false);
            proxy.redirect(self.primary.port());
        }
        self.replica.start_again();
        self.follow();
    }

    fn follow(&self) {
        self.replica
            .run(&format!("REPLICAOF 127.0.0.1 {}", self.for_replica.port()));
    }
}
