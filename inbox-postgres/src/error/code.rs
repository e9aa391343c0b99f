//! The SQLSTATE codes that the store handles, and their mapping to error kinds. A `_CLASS` constant is a code prefix.
//! The codes follow PostgreSQL 18.

use inbox_core::ErrorKind;

pub(crate) const FEATURE_NOT_SUPPORTED: &str = "0A000";
pub(crate) const STRING_TOO_LONG: &str = "22001";
pub(crate) const INVALID_PARAMETER_VALUE: &str = "22023";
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
pub(crate) const COMPLETION_UNKNOWN: &str = "40003";
pub(crate) const DEADLOCK: &str = "40P01";
pub(crate) const INSUFFICIENT_PRIVILEGE: &str = "42501";
pub(crate) const SYNTAX_ERROR: &str = "42601";
pub(crate) const INVALID_NAME: &str = "42602";
pub(crate) const UNDEFINED_COLUMN: &str = "42703";
pub(crate) const UNDEFINED_OBJECT: &str = "42704";
pub(crate) const TYPE_MISMATCH: &str = "42804";
pub(crate) const UNDEFINED_TABLE: &str = "42P01";
pub(crate) const DUPLICATE_STATEMENT: &str = "42P05";
pub(crate) const NO_UNIQUE_KEY: &str = "42P10";
pub(crate) const DISK_FULL: &str = "53100";
pub(crate) const CONFIGURED_LIMIT_EXCEEDED: &str = "53400";
pub(crate) const PROGRAM_LIMIT_EXCEEDED: &str = "54000";
pub(crate) const OBJECT_IN_WRONG_STATE: &str = "55000";
pub(crate) const FIXED_PARAMETER: &str = "55P02";
pub(crate) const LOCK_NOT_AVAILABLE: &str = "55P03";
pub(crate) const QUERY_CANCELED: &str = "57014";
/// Only before PostgreSQL 17.
pub(crate) const SNAPSHOT_TOO_OLD: &str = "72000";
pub(crate) const DATA_CORRUPTED: &str = "XX001";
pub(crate) const INDEX_CORRUPTED: &str = "XX002";
pub(crate) const CONNECTION_CLASS: &str = "08";
pub(crate) const CONSTRAINT_CLASS: &str = "23";
pub(crate) const RESOURCES_CLASS: &str = "53";
pub(crate) const OPERATOR_CLASS: &str = "57";
pub(crate) const SYSTEM_CLASS: &str = "58";

pub(super) fn kind(code: &str) -> ErrorKind {
    let outage_classes = [CONNECTION_CLASS, RESOURCES_CLASS, OPERATOR_CLASS, SYSTEM_CLASS];
    match code {
        SERIALIZATION_FAILURE | DEADLOCK | SNAPSHOT_TOO_OLD => ErrorKind::Conflict,
        LOCK_NOT_AVAILABLE | QUERY_CANCELED => ErrorKind::Busy,
        FAILED_TRANSACTION | NO_TRANSACTION | UNDEFINED_SAVEPOINT => ErrorKind::TransactionEnded,
        INSUFFICIENT_PRIVILEGE | INVALID_AUTHORIZATION | INVALID_PASSWORD => ErrorKind::Denied,
        // A statement has exceeded `temp_file_limit`. The limit is per session, so a retry would exceed it again.
        CONFIGURED_LIMIT_EXCEEDED => ErrorKind::Store,
        // `READ_ONLY_TRANSACTION` comes from a standby, for example after a failover.
        // `UNDEFINED_STATEMENT` and `DUPLICATE_STATEMENT` occur when a pooler has switched server connections.
        READ_ONLY_TRANSACTION
        | UNDEFINED_STATEMENT
        | DUPLICATE_STATEMENT
        | IDLE_TRANSACTION_TIMEOUT
        | TRANSACTION_TIMEOUT
        | COMPLETION_UNKNOWN
        | DATA_CORRUPTED
        | INDEX_CORRUPTED => ErrorKind::Unavailable,
        _ if outage_classes.iter().any(|class| code.starts_with(class)) => ErrorKind::Unavailable,
        _ => ErrorKind::Store,
    }
}

/// Returns whether an error from connecting means that the server rejects one of the session's settings.
pub(super) fn means_invalid_setting(code: &str) -> bool {
    matches!(
        code,
        INVALID_PARAMETER_VALUE | UNDEFINED_OBJECT | FIXED_PARAMETER | SYNTAX_ERROR | INVALID_NAME
    )
}

pub(super) fn means_unsuitable_table(code: &str) -> bool {
    let has_rule = code == FEATURE_NOT_SUPPORTED;
    has_rule || matches!(code, UNDEFINED_COLUMN | NO_UNIQUE_KEY | TYPE_MISMATCH | STRING_TOO_LONG)
}
