//! Creates a store from a URL, each part of which is applied or rejected.

use inbox_core::store::internal::url::{Parameter, Parameters, SWITCHING, ServerUrl, invalid_url};
use inbox_core::{Error, ErrorKind, Result};
use sqlx::MySqlPool;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};

use crate::connection::statement_log;
use crate::error;
use crate::store::MySqlInbox;

const VERIFIED_TLS: &str = "`ssl-mode=verify_identity`, with `ssl-ca=FILE` for a private CA";

impl MySqlInbox {
    /// Connects to a [URL](Self::parse_url) such as `mysql://user:password@host/database`, and creates a store like
    /// [`new`](Self::new). The [pool](Self::pool) has sqlx's defaults, and opens up to 10 connections.
    ///
    /// If sqlx's statement log would go straight to a `log` logger, it is off for this pool. Statements can contain
    /// ordering keys and error texts.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`parse_url`](Self::parse_url), [`ErrorKind::Denied`] if the server rejects the user or
    /// requires TLS that the connection lacks, and [`ErrorKind::Unavailable`] if the TLS handshake fails or the server
    /// does not respond within 30 seconds.
    pub async fn connect(url: &str) -> Result<Self> {
        match MySqlPool::connect_with(statement_log::off_if_bypassing(Self::parse_url(url)?)).await {
            Ok(pool) => Ok(Self::new(pool)),
            // Nobody else is using the pool yet, so it cannot be exhausted.
            Err(error @ sqlx::Error::PoolTimedOut) => {
                let message = "the database accepts no connection; check its address, and whether it runs";
                Err(Error::new(ErrorKind::Unavailable, message).with_source(error))
            }
            Err(error) => Err(error::of_begin(error)),
        }
    }

    /// Parses a URL as [`connect`](Self::connect) and the CLI do, for a pool that you open yourself. sqlx's own parser
    /// skips unknown parameters, and ignores `ssl-ca` unless `ssl-mode` verifies the server.
    ///
    /// | parameter | meaning |
    /// | --- | --- |
    /// | `socket` | the path of a Unix socket, which replaces the host |
    /// | `ssl-mode` | `disabled`, `preferred` (the default), `required`, `verify_ca` or `verify_identity` |
    /// | `ssl-ca` | a PEM file with CAs to trust besides sqlx's default CAs |
    /// | `ssl-cert`, `ssl-key` | the PEM files of a client certificate and its unencrypted key |
    /// | `tls-sni-servername` | the name in the server's certificate, if it differs from the host |
    /// | `charset`, `collation`, `timezone` | settings for the session |
    /// | `statement-cache-capacity` | the number of prepared statements that sqlx keeps per connection |
    ///
    /// `ssl-ca` raises `preferred` and `required` to `verify_identity`. Without the host name check, sqlx would accept
    /// any certificate from a public CA.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the URL is malformed, has a parameter that cannot be applied, or names a
    /// file that cannot be read. The error names the parameter, but never its value.
    pub fn parse_url(url: &str) -> Result<MySqlConnectOptions> {
        let mut url = ServerUrl::parse(url, &["mysql", "mariadb"])?;
        let tls = TlsParameters::take(&mut url.parameters)?;
        let socket = url.parameters.take(&["socket"])?;
        let hosts = match url.hosts {
            // sqlx rejects credentials without a host.
            "" if socket.is_some() => "localhost",
            hosts if hosts.contains(',') => {
                return Err(invalid_url(
                    "it lists several hosts; use the address of the primary, or of a proxy that routes to the primary",
                ));
            }
            hosts => hosts,
        };
        let mut taken = Vec::from_iter(socket);
        for name in ["charset", "collation", "tls-sni-servername"] {
            taken.extend(url.parameters.take(&[name])?);
        }
        taken.extend(url.parameters.take(&["timezone", "time-zone"])?);
        if let Some(capacity) = url.parameters.take(&["statement-cache-capacity"])? {
            capacity.parse::<usize>("a number")?;
            taken.push(capacity);
        }
        url.parameters.finish(advice, Some(VERIFIED_TLS))?;

        let query: Vec<String> = taken.into_iter().map(|parameter| parameter.encoded).collect();
        let driver_url = format!("mysql://{}{hosts}/{}?{}", url.credentials, url.path, query.join("&"));
        tls.apply(driver_url.parse().map_err(invalid_url)?)
    }
}

fn advice(name: &str) -> Option<String> {
    Some(match name {
        "database" | "db" | "dbname" | "schema" => {
            format!("remove it, or name the database as `//HOST/DATABASE`. {SWITCHING}")
        }
        "user" | "username" | "password" => "write credentials as `//USER:PASSWORD@HOST`".into(),
        "unixsocket" | "socketpath" => "write `socket=PATH`".into(),
        "ssl" | "sslaccept" | "sslca" | "sslmode" | "usessl" | "requiressl" | "tls" => {
            format!("remove it, and for TLS use {VERIFIED_TLS}")
        }
        _ => return None,
    })
}

struct TlsParameters {
    mode: Option<Parameter>,
    ca: Option<Parameter>,
    certificate: Option<Parameter>,
    key: Option<Parameter>,
}

impl TlsParameters {
    fn take(parameters: &mut Parameters) -> Result<Self> {
        Ok(Self {
            mode: parameters.take(&["ssl-mode", "sslmode"])?,
            ca: parameters.take_file(&["ssl-ca", "sslca"])?,
            certificate: parameters.take_file(&["ssl-cert", "sslcert"])?,
            key: parameters.take_file(&["ssl-key", "sslkey"])?,
        })
    }

    fn apply(self, mut options: MySqlConnectOptions) -> Result<MySqlConnectOptions> {
        if let Some(mode) = self.mode {
            let expected = "`disabled`, `preferred`, `required`, `verify_ca` or `verify_identity`";
            options = options.ssl_mode(mode.parse(expected)?);
        }
        if matches!(options.get_ssl_mode(), MySqlSslMode::Disabled) {
            return match self.ca.or(self.certificate).or(self.key) {
                Some(file) => Err(file.invalid("needs TLS, so remove it for `ssl-mode=disabled`")),
                None => Ok(options),
            };
        }
        match (self.certificate, self.key) {
            (Some(certificate), Some(key)) => {
                options = options.ssl_client_cert(certificate.readable_file()?);
                options = options.ssl_client_key(key.readable_file()?);
            }
            (Some(certificate), None) => {
                return Err(certificate.invalid("needs `ssl-key`; if it names the CA, write `ssl-ca` instead"));
            }
            (None, Some(key)) => return Err(key.invalid("needs `ssl-cert`")),
            (None, None) => {}
        }
        if let Some(ca) = self.ca {
            options = options.ssl_ca(ca.readable_file()?);
            if !matches!(options.get_ssl_mode(), MySqlSslMode::VerifyCa) {
                options = options.ssl_mode(MySqlSslMode::VerifyIdentity);
            }
        }
        Ok(options)
    }
}
