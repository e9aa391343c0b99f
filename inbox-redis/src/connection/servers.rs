//! [`Servers`], the address of a standalone server, a set of sentinels or a cluster.

use std::fmt;
use std::str::FromStr;

use inbox_core::{Error, ErrorKind, Result};
use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo, RedisConnectionInfo};
use url::{Url, form_urlencoded};

#[cfg(feature = "tls-no-provider")]
use super::certificates;
use crate::error;

/// The location of a Redis deployment: a standalone server, Sentinel or a cluster. Parse it from a URL:
///
/// ```text
/// redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE]
/// redis+sentinel://[USER:PASSWORD@]HOST[:PORT],HOST[:PORT]/NAME[/DATABASE]
/// redis+cluster://[USER:PASSWORD@]HOST[:PORT],HOST[:PORT]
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
/// to discovered cluster nodes. The files are read once, when the URL is parsed.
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

    pub(crate) fn single(address: impl IntoConnectionInfo) -> Result<Self> {
        Ok(Self {
            addresses: vec![connection_info(address)?],
            topology: Topology::Single,
            replicas: 0,
            #[cfg(feature = "tls-no-provider")]
            certificates: None,
        })
    }

    /// Loads and applies the certificates specified by the URL's `ssl_*` parameters.
    fn with_certificates(self, parts: &Parts<'_>) -> Result<Self> {
        let file = |name| parts.parameter(name).filter(|path| !path.is_empty());
        let (ca, certificate, key) = (file("ssl_ca_certs"), file("ssl_certfile"), file("ssl_keyfile"));
        if key.is_some() && certificate.is_none() {
            return Err(invalid("`ssl_keyfile` needs `ssl_certfile`"));
        }
        if ca.is_none() && certificate.is_none() {
            return Ok(self);
        }
        if !matches!(self.addresses[0].addr(), ConnectionAddr::TcpTls { .. }) {
            return Err(invalid(
                "`ssl_ca_certs` and `ssl_certfile` need TLS; start the URL with `rediss`",
            ));
        }
        #[cfg(feature = "tls-no-provider")]
        {
            let loaded = certificates::load(
                &self.addresses[0],
                ca.as_deref(),
                certificate.as_deref(),
                key.as_deref(),
            )?;
            let addresses = self
                .addresses
                .into_iter()
                .map(|address| certificates::apply(&loaded, address));
            Ok(Self {
                addresses: addresses.collect::<Result<_>>()?,
                certificates: Some(loaded),
                ..self
            })
        }
        // This crate was built without TLS support, so it cannot load certificates. The driver has still accepted the
        // TLS URL, because the application enabled TLS directly on the `redis` crate.
        #[cfg(not(feature = "tls-no-provider"))]
        Err(invalid(
            "`ssl_ca_certs` and `ssl_certfile` need the `redis-tls` feature (in inbox-redis: `tls`)",
        ))
    }
}

impl FromStr for Servers {
    type Err = Error;

    /// Returns [`ErrorKind::InvalidInput`] if the URL is invalid, or if a certificate or key file cannot be loaded. The
    /// error then names the file.
    fn from_str(url: &str) -> Result<Self> {
        let parts = Parts::split(url).ok_or_else(|| invalid("it does not start with `redis://`"))?;
        let (addresses, topology) = match parts.topology {
            "sentinel" => parts.sentinels()?,
            "cluster" => (parts.nodes()?, Topology::Cluster),
            _ if parts.hosts.contains(',') => {
                return Err(invalid("several hosts need `redis+sentinel://` or `redis+cluster://`"));
            }
            _ => (vec![connection_info(url)?], Topology::Single),
        };
        let replicas = parts.parameter("replicas").map_or(Ok(0), |count| count.parse());
        let replicas = replicas.map_err(|_| invalid("`replicas` must be a number"))?;
        let servers = Self {
            addresses,
            topology,
            replicas,
            #[cfg(feature = "tls-no-provider")]
            certificates: None,
        };
        servers.with_certificates(&parts)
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

/// The components of a URL with a comma-separated host list, which [`Url`] cannot parse.
struct Parts<'a> {
    scheme: &'a str,
    topology: &'a str,
    /// Empty, or ends with `@`.
    credentials: &'a str,
    hosts: &'a str,
    path: &'a str,
    /// The query and the fragment, with `?` and `#`.
    options: &'a str,
}

impl<'a> Parts<'a> {
    fn split(url: &'a str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://")?;
        let (scheme, topology) = scheme.split_once('+').unwrap_or((scheme, ""));
        let (rest, options) = rest.split_at(rest.find(['?', '#']).unwrap_or(rest.len()));
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (credentials, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
        Some(Self {
            scheme,
            topology,
            credentials,
            hosts,
            path,
            options,
        })
    }

    fn parameter(&self, name: &str) -> Option<String> {
        let query = self.options.strip_prefix('?')?.split('#').next()?;
        let (_, value) = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name)?;
        Some(value.into_owned())
    }

    /// Returns the URL of one host.
    fn url(&self, host: &str, database: &str) -> Result<Url> {
        let url = format!(
            "{}://{}{host}/{database}{}",
            self.scheme, self.credentials, self.options
        );
        Url::parse(&url).map_err(invalid)
    }

    fn nodes(&self) -> Result<Vec<ConnectionInfo>> {
        let node = |host| connection_info(self.url(host, self.path)?);
        self.hosts.split(',').map(node).collect()
    }

    fn sentinels(&self) -> Result<(Vec<ConnectionInfo>, Topology)> {
        const DEFAULT_PORT: u16 = 26_379;
        let (name, database) = self.path.split_once('/').unwrap_or((self.path, ""));
        if name.is_empty() {
            return Err(invalid(
                "the name of the primary is missing; use redis+sentinel://HOST,HOST/NAME",
            ));
        }
        let mut login = RedisConnectionInfo::default();
        if let Some(user) = self.parameter("sentinel_user") {
            login = login.set_username(user);
        }
        if let Some(password) = self.parameter("sentinel_password") {
            login = login.set_password(password);
        }
        let mut sentinels = Vec::new();
        let mut primary = RedisConnectionInfo::default();
        for host in self.hosts.split(',') {
            let mut url = self.url(host, database)?;
            url.set_port(url.port().or(Some(DEFAULT_PORT)))
                .map_err(|()| invalid("a host is missing"))?;
            let sentinel = connection_info(url)?;
            primary = sentinel.redis_settings().clone();
            sentinels.push(sentinel.set_redis_settings(login.clone()));
        }
        let name = name.into();
        Ok((sentinels, Topology::Sentinel { name, primary }))
    }
}

fn connection_info(address: impl IntoConnectionInfo) -> Result<ConnectionInfo> {
    address
        .into_connection_info()
        .map_err(|error| error::command_error("read the URL", error))
}

fn invalid(why: impl fmt::Display) -> Error {
    Error::new(ErrorKind::InvalidInput, format!("could not read the URL: {why}"))
}
