//! Determines the SQLSTATE of a Diesel error.
//!
//! Diesel 2.4 exposes the code. Diesel 2.3 only keeps the message, and an error kind for a few codes. With 2.3, we
//! infer the code from PostgreSQL's English messages, and reject a server that uses another language.

use diesel::result::{DatabaseErrorInformation, DatabaseErrorKind};

type Information = dyn DatabaseErrorInformation + Send + Sync;

/// The SQLSTATE that we assign to unrecognized error messages (`internal_error`). The store never treats this code as
/// transient. If a commit fails with this code, the store asks the server whether the transaction committed.
const UNKNOWN: &str = "XX000";

/// Maps a message's prefix and suffix to its SQLSTATE. The first match wins. The middle of a message is ignored,
/// because it can contain user data.
const TEXTS: &[(&str, &str, &str)] = &[
    ("deadlock detected", "", "40P01"),
    ("canceling statement due to lock timeout", "", "55P03"),
    ("could not obtain lock on ", "", "55P03"),
    ("canceling statement due to ", "", "57014"),
    ("snapshot too old", "", "72000"),
    // The transaction has failed or ended.
    ("current transaction is aborted", "", "25P02"),
    ("", " can only be used in transaction blocks", "25P01"),
    ("savepoint \"", " does not exist", "3B001"),
    // Privileges
    ("permission denied", "", "42501"),
    ("must be owner of ", "", "42501"),
    ("new row violates row-level security policy", "", "42501"),
    ("password authentication failed", "", "28P01"),
    ("no pg_hba.conf entry", "", "28000"),
    ("role \"", " is not permitted to log in", "28000"),
    // Outages
    ("terminating connection due to idle-in-transaction", "", "25P03"),
    ("terminating connection due to transaction timeout", "", "25P04"),
    ("terminating connection due to idle-session", "", "57P05"),
    ("terminating connection ", "", "57P01"),
    ("the database system is ", "", "57P03"),
    ("the synchronous standbys have not ", "", "57P03"),
    ("database is not accepting commands", "", "54000"),
    ("database \"", " is not currently accepting connections", "55000"),
    ("cannot use serializable mode in a hot standby", "", "0A000"),
    ("sorry, too many clients", "", "53300"),
    ("remaining connection slots ", "", "53300"),
    ("too many connections for ", "", "53300"),
    ("out of memory", "", "53200"),
    ("out of shared memory", "", "53200"),
    ("could not ", "No space left on device", "53100"),
    ("could not ", "Input/output error", "58030"),
    ("could not ", "No such file or directory", "58P01"),
    ("invalid page in block ", "", "XX001"),
    // Poolers
    ("prepared statement \"", " does not exist", "26000"),
    ("prepared statement \"", " already exists", "42P05"),
    ("server conn crashed?", "", "08P01"),
    ("query_wait_timeout", "", "08P01"),
    // Tables
    ("database \"", " does not exist", "3D000"),
    ("schema \"", " does not exist", "3F000"),
    ("no schema has been selected", "", "3F000"),
    ("relation \"", " does not exist", "42P01"),
    ("column ", " does not exist", "42703"),
    ("there is no unique or exclusion constraint ", "", "42P10"),
    ("value too long for type ", "", "22001"),
    // Settings
    ("unrecognized configuration parameter ", "", "42704"),
    ("invalid value for parameter ", "", "22023"),
    (
        "parameter \"",
        " cannot be changed without restarting the server",
        "55P02",
    ),
];

/// Returns the error's SQLSTATE, or `None` if the error didn't come from the server.
pub(super) fn of(kind: DatabaseErrorKind, error: &Information) -> Option<String> {
    match report(error) {
        Report::Code(code) => code,
        Report::Unsupported => infer(kind, error.message()).map(String::from),
    }
}

pub(super) fn are_inferred() -> bool {
    matches!(report(&String::new()), Report::Unsupported)
}

fn infer(kind: DatabaseErrorKind, text: &str) -> Option<&'static str> {
    Some(match kind {
        DatabaseErrorKind::UnableToSendCommand | DatabaseErrorKind::ClosedConnection => return None,
        DatabaseErrorKind::SerializationFailure => "40001",
        DatabaseErrorKind::ReadOnlyTransaction => "25006",
        DatabaseErrorKind::NotNullViolation => "23502",
        DatabaseErrorKind::ForeignKeyViolation => "23503",
        DatabaseErrorKind::UniqueViolation => "23505",
        DatabaseErrorKind::CheckViolation => "23514",
        _ => TEXTS
            .iter()
            .find(|(beginning, end, _)| text.starts_with(beginning) && text.ends_with(end))
            .map_or(UNKNOWN, |(.., code)| code),
    })
}

enum Report {
    Code(Option<String>),
    Unsupported,
}

impl<T: ToString> From<Option<T>> for Report {
    fn from(code: Option<T>) -> Self {
        Self::Code(code.map(|code| code.to_string()))
    }
}

/// A fallback `sqlstate` method for Diesel 2.3. We can't detect Diesel's version with `cfg`, but method resolution
/// prefers Diesel's own `sqlstate` over this one if it exists.
#[allow(dead_code, reason = "only diesel 2.3 needs it")]
trait WithoutCodes {
    fn sqlstate(&self) -> Report {
        Report::Unsupported
    }
}

impl WithoutCodes for Information {}

#[allow(clippy::useless_conversion, reason = "only diesel 2.4 needs it")]
fn report(error: &Information) -> Report {
    error.sqlstate().into()
}

#[cfg(test)]
mod tests {
    use diesel::result::Error;
    use inbox_test_servers::postgres_url;

    use super::*;
    use crate::diesel_async::{AsyncConnection, AsyncPgConnection, SimpleAsyncConnection};

    #[tokio::test]
    async fn inferred_codes_are_those_of_the_server() {
        let table = "CREATE TEMP TABLE t (a int PRIMARY KEY, b varchar(1))";
        for (statements, expected) in [
            ("RELEASE SAVEPOINT inbox", "25P01"),
            ("ROLLBACK TO SAVEPOINT inbox", "25P01"),
            ("BEGIN; RELEASE SAVEPOINT inbox", "3B001"),
            ("SET statement_timeout = 1; SELECT pg_sleep(60)", "57014"),
            ("SET ROLE pg_monitor; SELECT FROM pg_authid", "42501"),
            ("BEGIN READ ONLY; CREATE TABLE t ()", "25006"),
            ("EXECUTE missing", "26000"),
            ("PREPARE p AS SELECT; PREPARE p AS SELECT", "42P05"),
            ("CREATE TABLE missing.t ()", "3F000"),
            ("SELECT FROM missing", "42P01"),
            ("SELECT current_setting('missing')", "42704"),
            ("SET work_mem = much", "22023"),
            ("SET max_connections = 5", "55P02"),
            (&format!("{table}; INSERT INTO t (missing) VALUES (1)"), "42703"),
            (
                &format!("{table}; INSERT INTO t VALUES (1) ON CONFLICT (b) DO NOTHING"),
                "42P10",
            ),
            (&format!("{table}; INSERT INTO t VALUES (1, 'ab')"), "22001"),
            (&format!("{table}; INSERT INTO t VALUES (1), (1)"), "23505"),
            ("SELECT 'deadlock detected'::int", UNKNOWN),
        ] {
            let mut conn = AsyncPgConnection::establish(&postgres_url()).await.unwrap();
            let Err(Error::DatabaseError(kind, error)) = conn.batch_execute(statements).await else {
                panic!("{statements} has not failed");
            };
            assert_eq!(infer(kind, error.message()), Some(expected), "{error:?}");
            if expected != UNKNOWN {
                assert_eq!(of(kind, &*error).as_deref(), Some(expected), "{error:?}");
            }
        }
    }
}
