//! Turns the errors of a health check's test operations into findings.

use std::fmt;

use crate::error::{Error, ErrorKind, Result};
use crate::store::types::Health;

/// What stops working if a health check's test operation fails. `Display` prints it as a clause for the finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consequence {
    /// Nothing works.
    NoClaims,
    /// Claims work, but pending messages do not.
    NoQueue,
    /// Consumers work, but purges or operator actions do not.
    NoUpkeep,
    /// Only the checkpoints do not work.
    NoCheckpoints,
}

impl Consequence {
    /// Evaluates the `result` of a health check's test operation, and returns whether the operation passed. If it
    /// failed, adds the error to the `health` report, with `self` describing what will not work.
    ///
    /// # Errors
    ///
    /// Returns the error in `result` if it is retryable. An outage is not a finding: it means that the check could not
    /// run.
    pub fn unless(self, result: Result<()>, health: &mut Health) -> Result<bool> {
        let problem = match result {
            Ok(()) => return Ok(true),
            Err(error) if error.is_retryable() => return Err(error),
            Err(error) => error.to_string(),
        };
        let remedy = format!("{self} until this is fixed");
        match self {
            Self::NoClaims | Self::NoQueue => health.fault(problem, remedy),
            Self::NoUpkeep | Self::NoCheckpoints => health.warning(problem, remedy),
        }
        Ok(false)
    }
}

/// Changes the kind of an error response from the server to `Denied`, so that a health check lists the error as a
/// problem.
///
/// A retryable error would abort the health check instead. For example, the error from a read-only server is normally
/// retryable, because consumers wait for that state to end.
///
/// # Errors
///
/// Returns an error if `result` is an error.
pub fn answered(result: Result<()>, is_from_server: fn(&Error) -> bool) -> Result<()> {
    match result {
        Err(error) if is_from_server(&error) => Err(Error::new(ErrorKind::Denied, error.to_string())),
        result => result,
    }
}

impl fmt::Display for Consequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoClaims => "messages cannot be claimed",
            Self::NoQueue => "consumers do not work correctly",
            Self::NoUpkeep => "purges or operator tools fail",
            Self::NoCheckpoints => {
                "consumers work without checkpoints and detect neither lost commits nor replays, and consumers with \
                 rate limits or ordered ids do not start"
            }
        })
    }
}
