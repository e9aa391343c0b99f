//! [`Locator`], which discovers and connects to the primary that serves the store's keys.
//!
//! Our transactions rely on `WATCH`, whose state belongs to one connection. The driver's cluster connection could
//! silently lose that state: it reconnects automatically, and it is shared, so another task's `EXEC` would cancel our
//! `WATCH`. We therefore use Sentinel or `CLUSTER SLOTS` only to find the primary's address, and open plain connections
//! to that address.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use redis::aio::{MultiplexedConnection, PubSub};
use redis::cluster_routing::Slot;
use redis::{
    Client, ConnectionAddr, ConnectionInfo, RedisConnectionInfo, RedisError, RedisResult, ServerErrorKind,
    Value as Reply, cmd, from_redis_value_ref,
};
use tokio::time::timeout;

use super::credentials::Credentials;
use super::handshake::open;
use super::sentinel;
use super::servers::{Servers, Topology};
use crate::error::timed_out;
use crate::schema::is_slot_in;

pub(crate) struct Locator {
    servers: Servers,
    credentials: Option<Credentials>,
    pub(super) slot: Slot,
    /// Set for a cluster URL, and also when a single-server URL turns out to point at a cluster node.
    is_cluster: AtomicBool,
    /// The sentinels or cluster nodes that we ask for the primary's address. Each lookup starts with a different node,
    /// because a node that is cut off by a network partition keeps reporting the old primary.
    known: Mutex<VecDeque<ConnectionInfo>>,
    timeout: Duration,
}

impl Locator {
    pub(super) fn new(servers: &Servers, credentials: Option<Credentials>, slot: Slot, timeout: Duration) -> Self {
        #[cfg(feature = "tls")]
        install_crypto_provider(servers);
        Self {
            servers: servers.clone(),
            credentials,
            slot,
            is_cluster: servers.is_cluster().into(),
            known: Mutex::new(servers.addresses.clone().into()),
            timeout,
        }
    }

    pub(super) fn note_cluster(&self) {
        self.is_cluster.store(true, Ordering::Relaxed);
    }

    /// Returns whether the store always connects to the same address.
    pub(crate) fn is_single(&self) -> bool {
        matches!(self.servers.topology, Topology::Single) && !self.is_cluster.load(Ordering::Relaxed)
    }

    pub(super) async fn connect(&self) -> RedisResult<MultiplexedConnection> {
        let connect = async { open(self.primary().await?).await };
        timeout(self.timeout, connect).await.map_err(|_| timed_out())?
    }

    /// Opens a pub/sub connection, which is never pooled.
    pub(crate) async fn connect_subscriber(&self) -> RedisResult<PubSub> {
        let connect = async { Client::open(self.primary().await?)?.get_async_pubsub().await };
        timeout(self.timeout, connect).await.map_err(|_| timed_out())?
    }

    async fn primary(&self) -> RedisResult<ConnectionInfo> {
        let login = self.login().await?;
        match &self.servers.topology {
            Topology::Sentinel { name, .. } => self.ask_sentinels(name, &login).await,
            _ if self.is_single() => Ok(self.servers.addresses[0].clone().set_redis_settings(login)),
            _ => self.ask_nodes(&login).await,
        }
    }

    /// Returns the credentials and other connection settings for the primary, or for any cluster node. Calls the
    /// credentials provider, if there is one.
    async fn login(&self) -> RedisResult<RedisConnectionInfo> {
        let from_url = match &self.servers.topology {
            Topology::Sentinel { primary, .. } => primary.clone(),
            Topology::Single | Topology::Cluster => self.servers.addresses[0].redis_settings().clone(),
        };
        match &self.credentials {
            Some(credentials) => credentials.apply(from_url).await,
            None => Ok(from_url),
        }
    }

    fn rotate_nodes(&self) -> Vec<ConnectionInfo> {
        let mut known = self.known.lock();
        known.rotate_left(1);
        known.iter().cloned().collect()
    }

    async fn ask_sentinels(&self, name: &str, login: &RedisConnectionInfo) -> RedisResult<ConnectionInfo> {
        let mut sentinels = sentinel::client(&self.servers, &self.rotate_nodes(), name, login)?;
        loop {
            match sentinels.async_get_client().await {
                // The driver's Sentinel client times out after only 500 ms. Retry until the caller's timeout fires.
                Err(error) if error.is_timeout() => {}
                primary => return Ok(primary?.get_connection_info().clone().set_redis_settings(login.clone())),
            }
        }
    }

    async fn ask_nodes(&self, login: &RedisConnectionInfo) -> RedisResult<ConnectionInfo> {
        let mut last_error = timed_out();
        for node in self.rotate_nodes() {
            let node = node.set_redis_settings(login.clone());
            // Give each node a quarter of the timeout, so that an unresponsive node leaves time to try others.
            match timeout(self.timeout / 4, self.ask_node(&node)).await {
                Ok(Ok(primary)) => return Ok(primary),
                Ok(Err(error)) => last_error = error,
                Err(_) => {}
            }
        }
        Err(last_error)
    }

    async fn ask_node(&self, node: &ConnectionInfo) -> RedisResult<ConnectionInfo> {
        let mut connection = open(node.clone()).await?;
        let ranges: Vec<Vec<Reply>> = cmd("CLUSTER").arg("SLOTS").query_async(&mut connection).await?;
        let mut primary = None;
        let mut members = self.servers.addresses.clone();
        for range in &ranges {
            let [first, last, owners @ ..] = &range[..] else {
                continue;
            };
            if is_slot_in(self.slot, from_redis_value_ref(first)?..=from_redis_value_ref(last)?) {
                primary = owners.first().and_then(|owner| address(owner, node));
            }
            members.extend(owners.iter().filter_map(|owner| address(owner, node)));
        }
        let cluster_down = redis::ErrorKind::Server(ServerErrorKind::ClusterDown);
        let primary =
            primary.ok_or_else(|| RedisError::from((cluster_down, "no node serves the inbox's hash slot")))?;
        self.update_known_nodes(members);
        Ok(primary)
    }

    /// Replaces the known nodes with `members`, preserving the rotation order of the nodes that remain.
    fn update_known_nodes(&self, members: Vec<ConnectionInfo>) {
        let mut known = self.known.lock();
        known.retain(|node| members.iter().any(|member| member.addr() == node.addr()));
        for member in members {
            if known.iter().all(|node| node.addr() != member.addr()) {
                known.push_back(member);
            }
        }
    }
}

/// Installs `ring` as the process-wide rustls crypto provider if any server uses TLS.
///
/// The driver panics if there is no default provider, and rustls picks a default automatically only when exactly one
/// provider is compiled in.
#[cfg(feature = "tls")]
fn install_crypto_provider(servers: &Servers) {
    let uses_tls = |server: &ConnectionInfo| matches!(server.addr(), ConnectionAddr::TcpTls { .. });
    if servers.addresses.iter().any(uses_tls) {
        // This fails if the application has already installed a provider, in which case we use that provider.
        let _ = rustls::crypto::ring::default_provider().install_default();
    }
}

/// Parses a node entry from a `CLUSTER SLOTS` reply. The result inherits the credentials and TLS settings of `asked`,
/// the node that sent the reply.
fn address(member: &Reply, asked: &ConnectionInfo) -> Option<ConnectionInfo> {
    let [member_host, member_port, ..] = member.as_sequence()? else {
        return None;
    };
    let mut address = asked.addr().clone();
    let (ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. }) = &mut address else {
        return None;
    };
    *port = from_redis_value_ref(member_port).ok()?;
    // A null or empty host means that the member is on the same host as the node we queried.
    let member_host: Option<String> = from_redis_value_ref(member_host).ok()?;
    if let Some(member_host) = member_host.filter(|host| !host.is_empty()) {
        *host = member_host;
    }
    Some(asked.clone().set_addr(address))
}
