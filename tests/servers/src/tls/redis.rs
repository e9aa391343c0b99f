//! Redis with TLS, in each topology.

use super::Certificates;
use crate::redis::Redis;
use crate::shell::{Folder, free_port};

/// Durable Redis servers whose TLS ports require a client certificate. [`Redis::run`] uses a second port without TLS.
///
/// The constructors panic if the servers are not ready within five minutes.
#[derive(Debug)]
pub struct RedisWithTls {
    primaries: Vec<Redis>,
    _sentinel: Option<Redis>,
    url: String,
}

impl RedisWithTls {
    /// Starts one server.
    pub fn single(certificates: &Certificates) -> Self {
        let (server, port) = start(certificates, "", &Redis::DURABLE);
        Self {
            primaries: vec![server],
            _sentinel: None,
            url: format!("rediss://127.0.0.1:{port}"),
        }
    }

    /// Starts a primary and one sentinel.
    pub fn sentinel(certificates: &Certificates) -> Self {
        let (primary, port) = start(certificates, "", &Redis::DURABLE);
        let configuration = format!("tls-replication yes\nsentinel monitor main 127.0.0.1 {port} 1\n");
        let (sentinel, port) = start(certificates, &configuration, &["--sentinel"]);
        sentinel.wait_until("the primary", || {
            sentinel.run("SENTINEL MASTER main").contains("\nflags\nmaster\n")
        });
        Self {
            primaries: vec![primary],
            _sentinel: Some(sentinel),
            url: format!("rediss+sentinel://127.0.0.1:{port}/main"),
        }
    }

    /// Starts a cluster of two primaries, each with half of the hash slots. The URL names only the first.
    pub fn cluster(certificates: &Certificates) -> Self {
        let [(first, port), (second, _)] = ["0 8191", "8192 16383"].map(|slots| {
            let (node, port) = start(certificates, "cluster-enabled yes\ntls-cluster yes\n", &Redis::DURABLE);
            node.run(&format!("CLUSTER ADDSLOTSRANGE {slots}"));
            (node, port)
        });
        second.run(&format!("CLUSTER MEET 127.0.0.1 {port} {}", first.bus_port));
        for node in [&first, &second] {
            node.wait_until("the cluster", || node.run("CLUSTER INFO").contains("cluster_state:ok"));
        }
        Self {
            primaries: vec![first, second],
            _sentinel: None,
            url: format!("rediss+cluster://127.0.0.1:{port}"),
        }
    }

    /// Returns the URL, which has no query.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the servers that hold data.
    pub fn primaries(&self) -> &[Redis] {
        &self.primaries
    }
}

/// Returns the server and its TLS port.
fn start(certificates: &Certificates, configuration: &str, settings: &[&str]) -> (Redis, u16) {
    let (port, both, ca) = (free_port(), certificates.path("both.pem"), certificates.path("ca.pem"));
    let tls = format!("tls-port {port}\ntls-cert-file {both}\ntls-key-file {both}\ntls-ca-cert-file {ca}\n");
    let server = Redis::start_with_file(Folder::new(), "redis-server", &(tls + configuration), settings);
    (server, port)
}
