//! Converts the errors of the driver.

use std::fmt;

use inbox_core::{Error, ErrorKind, Result};
use mongodb::error::{Error as DriverError, ErrorKind as Cause, TRANSIENT_TRANSACTION_ERROR, WriteFailure};

pub(crate) const NAMESPACE_NOT_FOUND: i32 = 26;
pub(crate) const NO_SUCH_TRANSACTION: i32 = 251;
/// The client has asked for the strict Stable API, and the command is not a part of it.
pub(crate) const OUTSIDE_STABLE_API: i32 = 323;
pub(crate) const DUPLICATE_KEY: i32 = 11_000;
pub(crate) const MAX_TIME_MS_EXPIRED: i32 = 50;
const UNAUTHORIZED: i32 = 13;
const AUTHENTICATION_FAILED: i32 = 18;
const LOCK_TIMEOUT: i32 = 24;
const WRITE_CONFLICT: i32 = 112;
const TRANSACTION_TOO_OLD: i32 = 225;
const LIFETIME_EXCEEDED: i32 = 290;
const OUT_OF_DISK_SPACE: i32 = 14_031;
/// A server or shard is unreachable or shuts down.
const UNREACHABLE: &[i32] = &[6, 7, 89, 91, 9_001, 11_600];
/// A server is no primary, or has no majority.
const NO_PRIMARY: &[i32] = &[64, 133, 134, 189, 10_058, 10_107, 11_602, 13_435, 13_436];
/// The operation was interrupted, or ran out of time or cache.
const INTERRUPTED: &[i32] = &[43, MAX_TIME_MS_EXPIRED, 175, 202, 237, 262, 365, 11_601];
/// The transaction or a document.
const TOO_LARGE: &[i32] = &[257, 388, 10_334, 17_419, 17_420];

/// Returns the server's code of an error.
pub(crate) fn code_of(error: &DriverError) -> Option<i32> {
    code_of_cause(&error.kind)
}

/// Accepts the driver's error from a handler, and the cause of one of ours.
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
        _ => None,
    }
}

/// What an error of the driver means for the inbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorClass {
    Conflict,
    /// The server no longer has the transaction.
    Aborted,
    NoResponse,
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
        // Such as a chunk that has moved.
        if class == Self::Other && error.contains_label(TRANSIENT_TRANSACTION_ERROR) {
            return Self::Conflict;
        }
        class
    }

    pub(crate) fn of_code(code: i32) -> Self {
        match code {
            LOCK_TIMEOUT | WRITE_CONFLICT => Self::Conflict,
            TRANSACTION_TOO_OLD | NO_SUCH_TRANSACTION | LIFETIME_EXCEEDED => Self::Aborted,
            OUT_OF_DISK_SPACE => Self::OutOfSpace,
            AUTHENTICATION_FAILED => Self::Login,
            UNAUTHORIZED => Self::Privilege,
            NAMESPACE_NOT_FOUND => Self::Missing,
            _ if [UNREACHABLE, NO_PRIMARY, INTERRUPTED].concat().contains(&code) => Self::NoResponse,
            _ if TOO_LARGE.contains(&code) => Self::TooLarge,
            _ => Self::Other,
        }
    }

    pub(crate) const fn kind(self) -> ErrorKind {
        match self {
            Self::Conflict => ErrorKind::Conflict,
            Self::Aborted | Self::NoResponse | Self::OutOfSpace => ErrorKind::Unavailable,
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

    /// Creates the error that `action` has failed because of `cause`.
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

/// Keeps an error whose label makes the driver run a transaction again. Prints only its kind, and not the server's whole
/// answer.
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

/// Converts an error of the inbox for a callback of the driver's `and_run2`, so that the driver runs the transaction again
/// after a conflict or a failover.
///
/// If the cause has the label `TransientTransactionError`, this returns that cause. Otherwise, it returns a custom error,
/// from which `get_custom::<inbox::Error>()` gets `error` back.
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

/// Gives an error of the store the type of a handler's other errors. The transaction remembers what it means.
pub(crate) fn to_handler_error(error: &Error) -> DriverError {
    DriverError::custom(error.to_string())
}

pub(crate) fn cause_of(error: &DriverError) -> Cause {
    (*error.kind).clone()
}

/// Returns whether an error is from the driver, so that its transaction cannot continue.
pub(crate) fn is_driver_error(error: &Error) -> bool {
    error.downcast_ref::<Cause>().is_some()
}

/// Converts the results of the driver.
pub(crate) trait During<T> {
    /// `action` completes "cannot ...".
    fn during(self, action: &str) -> Result<T>;
}

impl<T> During<T> for mongodb::error::Result<T> {
    fn during(self, action: &str) -> Result<T> {
        self.map_err(|error| convert(action, &error))
    }
}
