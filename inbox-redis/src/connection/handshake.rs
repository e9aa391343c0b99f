//! Opens a connection. The driver's own handshake drops the error codes that tell a wrong setting from an outage.

use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Client, ConnectionInfo, ProtocolVersion, RedisConnectionInfo, RedisError, RedisResult, cmd,
};

use crate::error::{PROTECTED_MODE, is_unknown};

pub(super) async fn open(address: ConnectionInfo) -> RedisResult<MultiplexedConnection> {
    let login = address.redis_settings().clone();
    let database = login.db();
    let mut connection = match connect(&address, login.set_db(0)).await {
        Err(error) if error.is_connection_dropped() && !error.is_connection_refusal() => {
            return Err(protected_mode_error(&address).await.unwrap_or(error));
        }
        connected => connected?,
    };
    if database != 0 {
        select(&mut connection, database).await?;
    }
    Ok(connection)
}

/// Connects with the driver's timeouts disabled, because callers apply their own.
async fn connect(address: &ConnectionInfo, login: RedisConnectionInfo) -> RedisResult<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    let client = Client::open(address.clone().set_redis_settings(login))?;
    client.get_multiplexed_async_connection_with_config(&config).await
}

/// Returns the server's error if it is in protected mode.
///
/// Such a server sends one error and closes the connection. The driver normally expects several replies, so it reports
/// only the closed connection. With these settings, it sends a single `HELLO` and returns that command's error.
async fn protected_mode_error(address: &ConnectionInfo) -> Option<RedisError> {
    let only_hello = RedisConnectionInfo::default()
        .set_protocol(ProtocolVersion::RESP3)
        .set_skip_set_lib_name();
    let error = connect(address, only_hello).await.err();
    error.filter(|error| error.code() == Some(PROTECTED_MODE))
}

/// Selects a database. Redis rejects a wrong number with a generic `ERR`, and so does a proxy without a server. We
/// blame the number only if it is still rejected right after database 0, which always exists, was accepted.
async fn select(connection: &mut MultiplexedConnection, database: i64) -> RedisResult<()> {
    match cmd("SELECT").arg(database).exec_async(connection).await {
        Err(error) if is_unknown(&error) => cmd("SELECT").arg(0).exec_async(connection).await?,
        selected => return selected,
    }
    match cmd("SELECT").arg(database).exec_async(connection).await {
        Err(error) if is_unknown(&error) => {
            let what = "the server lacks the URL's database; use a lower number, or none";
            Err((redis::ErrorKind::InvalidClientConfig, what, error.to_string()).into())
        }
        selected => selected,
    }
}
