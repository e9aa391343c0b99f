//! Converts driver errors to inbox errors. The lists of codes follow MongoDB 8.3.

use std::fmt;

use inbox_core::{Error, ErrorKind, Result};
use mongodb::error::{Error as DriverError, ErrorKind as Cause, TRANSIENT_TRANSACTION_ERROR, WriteFailure};

pub(crate) const NAMESPACE_NOT_FOUND: i32 = 26;
pub(crate) const NO_SUCH_TRANSACTION: i32 = 251;
/// The client uses the strict Stable API, which does not include the command.
pub(crate) const OUTSIDE_STABLE_API: i32 = 323;
pub(crate) const DUPLICATE_KEY: i32 = 11_000;
pub(crate) const MAX_TIME_MS_EXPIRED: i32 = 50;
const UNAUTHORIZED: i32 = 13;
const AUTHENTICATION_FAILED: i32 = 18;
const TRANSACTION_TOO_OLD: i32 = 225;
const LIFETIME_EXCEEDED: i32 = 290;
const USER_WRITES_BLOCKED: i32 = 371;
const OUT_OF_DISK_SPACE: i32 = 14_031;
/// A write conflicts with another one, or a lock, a prepared transaction or a change to the collection is in the way.
const CONFLICT: &[i32] = &[112, 24, 46, 267, 117, 215, 314, 319, 12_586, 12_587];
/// The operation's snapshot or routing table is outdated, for example after a chunk migration. Outside a transaction,
/// these errors have no label that marks them as transient.
const OUTDATED: &[i32] = &[239, 246, 250, 272, 150, 249, 343, 464, 13_388];
/// A server or shard is unreachable or shutting down.
const UNREACHABLE: &[i32] = &[6, 7, 89, 91, 9_001, 11_600, 56_846, 91_331];
/// The server is starting, has no signing keys yet, or is changing its shards or its feature version.
const NOT_READY: &[i32] = &[94, 203, 211, 488, 358, 406, 412, 479];
/// The server is not the primary, or cannot reach a majority of its replica set.
const NO_PRIMARY: &[i32] = &[64, 133, 134, 189, 10_058, 10_107, 11_602, 13_435, 13_436];
/// The operation was killed, or ran out of time or cache.
const INTERRUPTED: &[i32] = &[43, MAX_TIME_MS_EXPIRED, 90, 175, 202, 237, 262, 279, 365, 11_601];
/// Maintenance has interrupted the operation, such as resharding, adding a shard or an upgrade.
const MAINTENANCE: &[i32] = &[355, 453, 471, 485, 46_841, 10_045_600];
/// The server sheds load, or has too many sessions, files, connections or transactions.
const OVERLOADED: &[i32] = &[433, 449, 450, 462, 473, 489, 261, 264, 402, 407, 509];
/// The transaction or a document exceeds a size limit.
const TOO_LARGE: &[i32] = &[257, 388, 10_334, 17_419, 17_420];

/// Returns the server error code, if there is one.
pub(crate) fn code_of(error: &DriverError) -> Option<i32> {
    code_of_cause(&error.kind)
}

/// Returns whether `cause` says that the server's disk is full. Accepts both a driver `Error`, which handlers return,
/// and a driver `ErrorKind`, which our own errors have as their source.
pub(crate) fn is_out_of_space(cause: &(dyn std::error::Error + 'static)) -> bool {
    let of_handler = cause.downcast_ref().and_then(code_of);
    let code = of_handler.or_else(|| cause.downcast_ref().and_then(code_of_cause));
    code.map(ErrorClass::of_code) == Some(ErrorClass::OutOfSpace)
}

fn code_of_cause(cause: &Cause) -> Option<i32> {
    match cause {
        Cause::Command(error) => Some(error.code),
        Cause::Write(WriteFailure::WriteError(error)) => Some(error.code),
        Cause::Write(WriteFailure::WriteConcernError(error)) => Some(error.code),
        Cause::InsertMany(error) => {
            let first = error.write_errors.iter().flatten().next().map(|error| error.code);
            first.or_else(|| error.write_concern_error.as_ref().map(|error| error.code))
        }
        Cause::BulkWrite(error) => {
            let first = error.write_errors.iter().min_by_key(|(index, _)| **index);
            let first = first.map(|(_, error)| error.code);
            first.or_else(|| error.write_concern_errors.first().map(|error| error.code))
        }
        _ => None,
    }
}

/// The category of a driver error, which determines the inbox's [`ErrorKind`] and the advice in the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorClass {
    Conflict,
    /// The server has aborted the transaction or does not know it.
    Aborted,
    NoResponse,
    Overloaded,
    /// An administrator or a hosting service has blocked all writes, as Atlas does when a disk is almost full.
    WritesBlocked,
    OutOfSpace,
    Login,
    Privilege,
    TooLarge,
    Invalid,
    Missing,
    Other,
}

impl ErrorClass {
    pub(crate) fn of(error: &DriverError) -> Self {
        let class = match &*error.kind {
            Cause::Io(_)
            | Cause::ServerSelection { .. }
            | Cause::ConnectionPoolCleared { .. }
            | Cause::DnsResolve { .. } => Self::NoResponse,
            Cause::Authentication { .. } => Self::Login,
            Cause::InvalidArgument { .. } | Cause::InvalidTlsConfig { .. } => Self::Invalid,
            _ => code_of(error).map_or(Self::Other, Self::of_code),
        };
        // Treat other transient transaction errors, such as those caused by a chunk migration, as conflicts.
        if class == Self::Other && error.contains_label(TRANSIENT_TRANSACTION_ERROR) {
            return Self::Conflict;
        }
        class
    }

    pub(crate) fn of_code(code: i32) -> Self {
        let is = |lists: &[&[i32]]| lists.iter().any(|codes| codes.contains(&code));
        match code {
            TRANSACTION_TOO_OLD | NO_SUCH_TRANSACTION | LIFETIME_EXCEEDED => Self::Aborted,
            USER_WRITES_BLOCKED => Self::WritesBlocked,
            OUT_OF_DISK_SPACE => Self::OutOfSpace,
            AUTHENTICATION_FAILED => Self::Login,
            UNAUTHORIZED => Self::Privilege,
            NAMESPACE_NOT_FOUND => Self::Missing,
            _ if is(&[CONFLICT, OUTDATED]) => Self::Conflict,
            _ if is(&[UNREACHABLE, NOT_READY, NO_PRIMARY, INTERRUPTED, MAINTENANCE]) => Self::NoResponse,
            _ if OVERLOADED.contains(&code) => Self::Overloaded,
            _ if TOO_LARGE.contains(&code) => Self::TooLarge,
            _ => Self::Other,
        }
    }

    pub(crate) const fn kind(self) -> ErrorKind {
        match self {
            Self::Conflict => ErrorKind::Conflict,
            Self::Aborted | Self::NoResponse | Self::Overloaded | Self::WritesBlocked | Self::OutOfSpace => {
                ErrorKind::Unavailable
            }
            Self::Login | Self::Privilege => ErrorKind::Denied,
            Self::TooLarge | Self::Invalid => ErrorKind::InvalidInput,
            Self::Missing => ErrorKind::Schema,
            Self::Other => ErrorKind::Store,
        }
    }

    const fn advice(self) -> &'static str {
        match self {
            Self::Conflict => {
                "it conflicts with another transaction, so run it again; if this repeats with large documents, give \
                 the server a larger cache"
            }
            Self::Aborted => {
                "the server has aborted the transaction, so run it again; if this repeats, look for a handler that \
                 ignores a failed write, or that takes longer than the server's transactionLifetimeLimitSeconds"
            }
            Self::NoResponse => "check the hosts in the URL, and that a majority of each replica set is running",
            Self::Overloaded => "the server is overloaded, so try again later; if this repeats, reduce its load",
            Self::WritesBlocked => {
                "the server blocks all writes; on Atlas, free or add disk space, and elsewhere, find out who has run \
                 `setUserWriteBlockMode`"
            }
            Self::OutOfSpace => "free some space on the server's disk",
            Self::Login => "check the user, the password and `authSource` in the URL",
            Self::Privilege => {
                "log in as a user with the role readWrite on this database; `inbox check` names what is missing"
            }
            Self::TooLarge => "write less in one document or transaction",
            Self::Invalid => "check the arguments, and that a session is from the store's client",
            Self::Missing => "call `setup` or run `inbox setup`",
            Self::Other => "see the server's log",
        }
    }

    /// Creates an error with the message "cannot {action}: {cause}; {advice}".
    pub(crate) fn error(self, action: &str, cause: impl fmt::Display) -> Error {
        Error::new(self.kind(), format!("cannot {action}: {cause}; {}", self.advice()))
    }
}

pub(crate) fn convert(action: &str, error: &DriverError) -> Error {
    let converted = ErrorClass::of(error).error(action, &error.kind);
    if error.contains_label(TRANSIENT_TRANSACTION_ERROR) {
        converted.with_source(Transient(error.clone()))
    } else {
        converted.with_source(cause_of(error))
    }
}

/// Wraps a driver error labeled `TransientTransactionError`, so that [`driver_error`] can return it with the label that
/// makes the driver retry. Prints only the error kind, not the server's whole response.
struct Transient(DriverError);

impl fmt::Display for Transient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0.kind, f)
    }
}

impl fmt::Debug for Transient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0.kind, f)
    }
}

impl std::error::Error for Transient {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&*self.0.kind)
    }
}

/// Converts an inbox error for use in a callback of the driver's `and_run2`, so that the driver retries the transaction
/// after a conflict or a failover.
///
/// If the underlying driver error has the `TransientTransactionError` label, returns that driver error. Otherwise,
/// returns a custom error, from which `get_custom::<inbox::Error>()` recovers `error`.
///
/// ```no_run
/// use inbox_core::{Inbox, MessageId};
/// use inbox_mongodb::mongodb::{self, ClientSession, bson::doc};
/// use inbox_mongodb::{MongoInbox, driver_error};
///
/// async fn bill(inbox: &Inbox<MongoInbox>, session: &mut ClientSession, id: MessageId) -> mongodb::error::Result<()> {
///     let invoices = inbox.store().database().collection("invoices");
///     session.start_transaction().and_run2(async |session| {
///         if !inbox.is_duplicate(session, id).await.map_err(driver_error)? {
///             invoices.insert_one(doc! { "order": 17 }).session(session).await?;
///         }
///         Ok(())
///     }).await
/// }
/// ```
pub fn driver_error(error: Error) -> DriverError {
    match error.downcast_ref::<Transient>() {
        Some(Transient(cause)) => cause.clone(),
        None => DriverError::custom(error),
    }
}

/// Converts an inbox error to the driver's error type, so that a handler deals with only one error type.
///
/// The result has only the error's text. The store does not need the rest back from the handler, because `MongoTx`
/// itself remembers why the transaction failed.
pub(crate) fn to_handler_error(error: &Error) -> DriverError {
    DriverError::custom(error.to_string())
}

pub(crate) fn cause_of(error: &DriverError) -> Cause {
    (*error.kind).clone()
}

/// Returns whether `error` was caused by a driver error, after which the transaction cannot continue.
pub(crate) fn is_driver_error(error: &Error) -> bool {
    error.downcast_ref::<Cause>().is_some()
}

/// Converts a driver result to an inbox result, adding context.
pub(crate) trait During<T> {
    /// `action` completes the error message "cannot ...".
    fn during(self, action: &str) -> Result<T>;
}

impl<T> During<T> for mongodb::error::Result<T> {
    fn during(self, action: &str) -> Result<T> {
        self.map_err(|error| convert(action, &error))
    }
}
