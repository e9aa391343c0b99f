//! The SQLSTATE codes that the store handles, and their mapping to error kinds. A `_CLASS` constant is a code prefix.

use inbox_core::ErrorKind;

pub(crate) const FEATURE_NOT_SUPPORTED: &str = "0A000";
pub(crate) const STRING_TOO_LONG: &str = "22001";
pub(crate) const UNIQUE_VIOLATION: &str = "23505";
pub(crate) const READ_ONLY_TRANSACTION: &str = "25006";
pub(crate) const NO_TRANSACTION: &str = "25P01";
pub(crate) const FAILED_TRANSACTION: &str = "25P02";
pub(crate) const IDLE_TRANSACTION_TIMEOUT: &str = "25P03";
pub(crate) const TRANSACTION_TIMEOUT: &str = "25P04";
pub(crate) const UNDEFINED_STATEMENT: &str = "26000";
pub(crate) const INVALID_AUTHORIZATION: &str = "28000";
pub(crate) const INVALID_PASSWORD: &str = "28P01";
pub(crate) const UNDEFINED_SAVEPOINT: &str = "3B001";
pub(crate) const UNDEFINED_DATABASE: &str = "3D000";
pub(crate) const UNDEFINED_SCHEMA: &str = "3F000";
pub(crate) const SERIALIZATION_FAILURE: &str = "40001";
pub(crate) const DEADLOCK: &str = "40P01";
pub(crate) const INSUFFICIENT_PRIVILEGE: &str = "42501";
pub(crate) const UNDEFINED_COLUMN: &str = "42703";
pub(crate) const UNDEFINED_OBJECT: &str = "42704";
pub(crate) const TYPE_MISMATCH: &str = "42804";
pub(crate) const UNDEFINED_TABLE: &str = "42P01";
pub(crate) const DUPLICATE_STATEMENT: &str = "42P05";
pub(crate) const NO_UNIQUE_KEY: &str = "42P10";
pub(crate) const DISK_FULL: &str = "53100";
pub(crate) const PROGRAM_LIMIT_EXCEEDED: &str = "54000";
pub(crate) const OBJECT_IN_WRONG_STATE: &str = "55000";
pub(crate) const LOCK_NOT_AVAILABLE: &str = "55P03";
pub(crate) const QUERY_CANCELED: &str = "57014";
pub(crate) const ADMIN_SHUTDOWN: &str = "57P01";
pub(crate) const CRASH_SHUTDOWN: &str = "57P02";
pub(crate) const CANNOT_CONNECT_NOW: &str = "57P03";
pub(crate) const DATABASE_DROPPED: &str = "57P04";
pub(crate) const IDLE_SESSION_TIMEOUT: &str = "57P05";
pub(crate) const SYSTEM_ERROR: &str = "58000";
pub(crate) const IO_ERROR: &str = "58030";
pub(crate) const CONNECTION_CLASS: &str = "08";
pub(crate) const CONSTRAINT_CLASS: &str = "23";
pub(crate) const RESOURCES_CLASS: &str = "53";

pub(super) fn kind(code: &str) -> ErrorKind {
    match code {
        SERIALIZATION_FAILURE | DEADLOCK => ErrorKind::Conflict,
        LOCK_NOT_AVAILABLE | QUERY_CANCELED => ErrorKind::Busy,
        FAILED_TRANSACTION | NO_TRANSACTION | UNDEFINED_SAVEPOINT => ErrorKind::TransactionEnded,
        INSUFFICIENT_PRIVILEGE | INVALID_AUTHORIZATION | INVALID_PASSWORD => ErrorKind::Denied,
        // `READ_ONLY_TRANSACTION` and `DATABASE_DROPPED` come from a standby, for example after a failover.
        // `UNDEFINED_STATEMENT` and `DUPLICATE_STATEMENT` occur when a pooler has switched server connections.
        ADMIN_SHUTDOWN
        | CRASH_SHUTDOWN
        | CANNOT_CONNECT_NOW
        | SYSTEM_ERROR
        | IO_ERROR
        | READ_ONLY_TRANSACTION
        | DATABASE_DROPPED
        | UNDEFINED_STATEMENT
        | DUPLICATE_STATEMENT => ErrorKind::Unavailable,
        _ if is_session_timeout(code) => ErrorKind::Unavailable,
        _ if code.starts_with(CONNECTION_CLASS) || code.starts_with(RESOURCES_CLASS) => ErrorKind::Unavailable,
        _ => ErrorKind::Store,
    }
}

pub(super) fn is_session_timeout(code: &str) -> bool {
    [IDLE_TRANSACTION_TIMEOUT, TRANSACTION_TIMEOUT, IDLE_SESSION_TIMEOUT].contains(&code)
}

pub(super) fn means_unsuitable_table(code: &str) -> bool {
    let has_rule = code == FEATURE_NOT_SUPPORTED;
    has_rule || matches!(code, UNDEFINED_COLUMN | NO_UNIQUE_KEY | TYPE_MISMATCH | STRING_TOO_LONG)
}
