//! [`Servers`], the address of a standalone server, a set of sentinels or a cluster.

use std::fmt;

use redis::{ConnectionInfo, RedisConnectionInfo};

/// The location of a Redis deployment: a standalone server, Sentinel or a cluster. Parse it from a URL:
///
/// ```text
/// redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE]
/// redis+sentinel://[USER:PASSWORD@]HOST[:PORT],HOST[:PORT]/NAME[/DATABASE]
/// redis+cluster://[USER:PASSWORD@]HOST[:PORT],HOST[:PORT]
/// redis+unix:///PATH[?db=DATABASE&user=USER&pass=PASSWORD]
/// ```
///
/// The `valkey` scheme is an alias for `redis`. For TLS, use `rediss` or `valkeys`, and enable the `tls` feature.
/// `NAME` is the name under which the sentinels monitor the primary. For a cluster, list some seed nodes; the store
/// discovers the others.
///
/// | parameter | meaning |
/// | --- | --- |
/// | `replicas=N` | [wait](crate::Builder::wait_for) up to 2 seconds until this many replicas have a commit |
/// | `sentinel_user`, `sentinel_password` | the credentials for the sentinels; those before `@` are for the primary |
/// | `protocol=resp3` | use version 3 of the protocol |
/// | `ssl_ca_certs=FILE` | trust the CAs in this PEM file instead of the system's |
/// | `ssl_certfile=FILE` | present the client certificate in this PEM file |
/// | `ssl_keyfile=FILE` | the certificate's unencrypted private key, unless `ssl_certfile` contains it |
///
/// The `ssl_` parameters require `rediss` or `valkeys`, and apply to every connection, including those to sentinels and
/// to discovered cluster nodes. The files are read once, when the URL is parsed. Any other parameter is an error.
///
/// ```
/// let servers: inbox_redis::Servers = "redis+sentinel://:secret@a,b:26380/main?replicas=1".parse()?;
/// assert_eq!(servers.to_string(), "a:26379,b:26380");
/// # Ok::<_, inbox_core::Error>(())
/// ```
///
/// `Display`, `Debug` and errors never show a password.
#[derive(Clone)]
pub struct Servers {
    /// The addresses of the server, the sentinels or the cluster's seed nodes. Never empty.
    pub(crate) addresses: Vec<ConnectionInfo>,
    pub(crate) topology: Topology,
    pub(crate) replicas: u32,
    /// The TLS certificates for connecting to a primary discovered through Sentinel. The entries in `addresses` already
    /// include them.
    #[cfg(feature = "tls-no-provider")]
    pub(crate) certificates: Option<redis::TlsCertificates>,
}

#[derive(Clone)]
pub(crate) enum Topology {
    Single,
    Sentinel { name: String, primary: RedisConnectionInfo },
    Cluster,
}

impl Servers {
    pub(crate) const fn is_cluster(&self) -> bool {
        matches!(self.topology, Topology::Cluster)
    }

    pub(super) const fn new(addresses: Vec<ConnectionInfo>, topology: Topology, replicas: u32) -> Self {
        Self {
            addresses,
            topology,
            replicas,
            #[cfg(feature = "tls-no-provider")]
            certificates: None,
        }
    }
}

/// Shows the hosts and ports.
impl fmt::Display for Servers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses: Vec<String> = self.addresses.iter().map(|info| info.addr().to_string()).collect();
        f.write_str(&addresses.join(","))
    }
}

impl fmt::Debug for Servers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Servers({self})")
    }
}
