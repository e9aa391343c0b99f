//! Configures the driver's Sentinel client.

use redis::sentinel::{SentinelClient, SentinelClientBuilder, SentinelServerType};
use redis::{ConnectionAddr, ConnectionInfo, RedisConnectionInfo, RedisResult, TlsMode};

use super::servers::Servers;

/// Returns a client that asks `sentinels` for the address of the primary called `name`. The client then connects to
/// that address with the credentials in `login`, to verify that the server really is a primary. It selects no database,
/// because it would report a wrong database number as a missing primary.
///
/// We use `SentinelClientBuilder` because no other driver API applies custom TLS certificates to that second
/// connection.
pub(super) fn client(
    servers: &Servers,
    sentinels: &[ConnectionInfo],
    name: &str,
    login: &RedisConnectionInfo,
) -> RedisResult<SentinelClient> {
    let addresses = sentinels.iter().map(|sentinel| sentinel.addr().clone());
    let mut builder = SentinelClientBuilder::new(addresses, name, SentinelServerType::Master)?
        .set_client_to_redis_protocol(login.protocol());
    if let Some(user) = login.username() {
        builder = builder.set_client_to_redis_username(user);
    }
    if let Some(password) = login.password() {
        builder = builder.set_client_to_redis_password(password);
    }

    // All sentinels have the same credentials and TLS settings.
    let sentinel = &servers.addresses[0];
    if let Some(user) = sentinel.redis_settings().username() {
        builder = builder.set_client_to_sentinel_username(user);
    }
    if let Some(password) = sentinel.redis_settings().password() {
        builder = builder.set_client_to_sentinel_password(password);
    }
    if let ConnectionAddr::TcpTls { insecure, .. } = sentinel.addr() {
        builder = builder.set_client_to_redis_tls_mode(if *insecure { TlsMode::Insecure } else { TlsMode::Secure });
    }
    #[cfg(feature = "tls-no-provider")]
    if let Some(certificates) = &servers.certificates {
        builder = builder.set_client_to_redis_certificates(certificates.clone());
    }
    builder.build()
}
