//! The CLI's error type and exit codes.

use std::io;

use inbox::{Error, ErrorKind};

pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

/// Exit codes, as documented in `--help`.
pub(crate) mod code {
    pub(crate) const FAILED: u8 = 1;
    pub(crate) const USAGE: u8 = 2;
    pub(crate) const NOT_FOUND: u8 = 3;
    pub(crate) const UNHEALTHY: u8 = 4;
    /// `inbox exec` itself failed, as opposed to its child command. `env` and `timeout` also use 125 for this, because
    /// few commands exit with it.
    pub(crate) const EXEC_FAILED: u8 = 125;
}

/// An error that makes the CLI print `message` to standard error and exit with `code`. An empty message prints nothing.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(code: u8, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { code, message }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(code::USAGE, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::new(code::NOT_FOUND, message)
    }

    pub(crate) fn silent(code: u8) -> Self {
        Self::new(code, "")
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let code = match error.kind() {
            ErrorKind::InvalidInput => code::USAGE,
            _ => code::FAILED,
        };
        let remedy = match error.kind() {
            ErrorKind::Schema => "; or choose the consumer's database and table with --store and --table",
            _ => "",
        };
        Self::new(code, format!("{error}{remedy}"))
    }
}

/// Converts an I/O error on standard input or output.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // The reader closed the pipe, as in `inbox pending list | head`. That is not a failure.
            io::ErrorKind::BrokenPipe => Self::silent(0),
            _ => Self::new(code::FAILED, format!("input or output failed: {error}")),
        }
    }
}

/// Converts an error from writing JSON to standard output.
impl From<serde_json::Error> for Failure {
    fn from(error: serde_json::Error) -> Self {
        io::Error::from(error).into()
    }
}
