//! Converts driver errors to inbox errors, based on their error codes. The codes follow Redis 8.8.

use inbox_core::{Error, ErrorKind};
use redis::{RedisError, ServerErrorKind, Value as Reply};

pub(crate) const SAME_HASH_TAG: &str = "in a cluster, use the same hash tag in the inbox's prefix and in the keys of \
                                        your effects; `RedisTx::tagged` adds it";

/// The error code that `checkpoints.lua` returns if the server does not let scripts read the run id and replication id
/// from `INFO`. We need these ids to detect restarts and failovers. If the user merely lacks the `INFO` permission, the
/// code is `NOPERM` instead.
pub(crate) const NO_TIMELINE: &str = "NOTIMELINE";
pub(crate) const NO_TIMELINE_REMEDY: &str = "for checkpoints, use a server that gives scripts the whole answer of INFO";

/// The keys of a command or transaction span several hash slots.
pub(crate) const CROSS_SLOT: &str = "CROSSSLOT";
/// The server has discarded a transaction.
pub(crate) const EXEC_ABORTED: &str = "EXECABORT";
pub(crate) const NO_PERMISSION: &str = "NOPERM";
/// The server is in protected mode: it has no password, so it closes all connections from other hosts.
pub(crate) const PROTECTED_MODE: &str = "DENIED";
/// The server does not speak the protocol version that the URL asks for.
const NO_PROTOCOL: &str = "NOPROTO";
/// The server has not cached a script.
pub(crate) const NO_SCRIPT: &str = "NOSCRIPT";

/// Why a server is temporarily rejecting the store's commands.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// Another node of the cluster serves the hash slot now.
    SlotMoved,
    /// The hash slot is being migrated to another node.
    SlotMoving,
    /// The server is a replica, or may no longer be the primary. Reconnecting may reach the current primary.
    NotPrimary,
    /// The server is out of memory, cannot write to disk, is blocked by a slow script, or is still loading its data.
    Overloaded,
}

impl Rejection {
    pub(crate) fn of(error: &RedisError) -> Option<Self> {
        Some(match error.code()? {
            "MOVED" => Self::SlotMoved,
            "ASK" | "TRYAGAIN" => Self::SlotMoving,
            "READONLY" | "MASTERDOWN" | "CLUSTERDOWN" | "NOREPLICAS" | "UNBLOCKED" => Self::NotPrimary,
            "OOM" | "MISCONF" | "BUSY" | "LOADING" => Self::Overloaded,
            _ => return None,
        })
    }
}

pub(crate) fn kind_of(error: &RedisError) -> ErrorKind {
    use redis::ErrorKind as Driver;
    match error.kind() {
        Driver::Server(ServerErrorKind::NoPerm) | Driver::AuthenticationFailed => ErrorKind::Denied,
        Driver::Server(ServerErrorKind::CrossSlot) | Driver::InvalidClientConfig | Driver::RESP3NotSupported => {
            ErrorKind::InvalidInput
        }
        _ if error.code() == Some(NO_PROTOCOL) => ErrorKind::InvalidInput,
        // The sentinels report no primary during a failover.
        Driver::Io | Driver::MasterNameNotFoundBySentinel => ErrorKind::Unavailable,
        _ if Rejection::of(error).is_some() => ErrorKind::Unavailable,
        _ if is_auth_error(error) || matches!(error.code(), Some(NO_TIMELINE | PROTECTED_MODE)) => ErrorKind::Denied,
        _ => ErrorKind::Store,
    }
}

/// Returns whether the server is out of memory (`OOM`) or cannot write to its disk (`MISCONF`).
pub(crate) fn is_out_of_space(error: &RedisError) -> bool {
    matches!(error.code(), Some("OOM" | "MISCONF"))
}

/// Returns whether the credentials are missing, wrong or expired.
pub(crate) fn is_auth_error(error: &RedisError) -> bool {
    error.kind() == redis::ErrorKind::AuthenticationFailed || matches!(error.code(), Some("NOAUTH" | "WRONGPASS"))
}

/// Returns whether this is an error that we cannot classify, such as a generic `ERR`. It could mean that one command is
/// invalid, or that a proxy in front of Redis is failing.
pub(crate) fn is_unknown(error: &RedisError) -> bool {
    kind_of(error) == ErrorKind::Store && !matches!(error.code(), Some(NO_SCRIPT | EXEC_ABORTED))
}

/// Converts an error that we [cannot classify](is_unknown) to an I/O error, so that callers treat it as an outage and
/// retry. Use this when the connection is known to be at fault, rather than a particular command.
pub(crate) fn into_connection_error(error: RedisError) -> RedisError {
    if !is_unknown(&error) {
        return error;
    }
    let what = "the server or a proxy refuses the connection";
    (redis::ErrorKind::Io, what, error.to_string()).into()
}

/// Converts a driver error to an inbox error whose message begins with "could not {what}".
pub(crate) fn command_error(what: &str, error: RedisError) -> Error {
    let kind = kind_of(&error);
    let remedy = match kind {
        // The server may have run the command before the connection broke.
        ErrorKind::Unavailable if error.kind() == redis::ErrorKind::Io => "try again",
        ErrorKind::Unavailable => "nothing was written, try again",
        ErrorKind::Denied if error.code() == Some(PROTECTED_MODE) => {
            "give the server a password, and put it in the URL"
        }
        ErrorKind::Denied if error.code() == Some(NO_TIMELINE) => NO_TIMELINE_REMEDY,
        ErrorKind::Denied if is_auth_error(&error) => "check the password; if it expires, use `Builder::credentials`",
        ErrorKind::Denied => "`Inbox::check` lists the commands that this user needs",
        ErrorKind::InvalidInput if error.code() == Some(CROSS_SLOT) => SAME_HASH_TAG,
        _ => return Error::new(kind, format!("could not {what}: {error}")).with_source(error),
    };
    Error::new(kind, format!("could not {what}: {error}; {remedy}")).with_source(error)
}

/// Returns the Redis error code, such as `NOPERM`, if `error` was caused by an error reply.
pub(crate) fn code_of(error: &Error) -> Option<&str> {
    error.downcast_ref::<RedisError>()?.code()
}

pub(crate) fn server_error(reply: &Reply) -> Option<RedisError> {
    match reply {
        Reply::ServerError(error) => Some(error.clone().into()),
        _ => None,
    }
}

pub(crate) fn timed_out() -> RedisError {
    std::io::Error::from(std::io::ErrorKind::TimedOut).into()
}
