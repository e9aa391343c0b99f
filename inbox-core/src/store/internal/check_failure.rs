//! Decides what a failed trial of a check means.

use std::fmt;

use crate::error::{Error, ErrorKind, Result};
use crate::store::types::Health;

/// What happens if a trial fails. Prints a clause that says so.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consequence {
    /// Nothing works.
    NoClaims,
    /// Claims work, but pending messages do not.
    NoQueue,
    /// Consumers work, but purges or operators' changes do not.
    NoUpkeep,
    /// Only the checkpoints do not work.
    NoCheckpoints,
}

impl Consequence {
    /// Adds a finding with this consequence if `result` is an error. Returns whether the trial has passed.
    ///
    /// # Errors
    ///
    /// Returns a retryable error, because an outage is no finding, but makes the check impossible.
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

/// Turns an error that the server itself has sent into a refusal. Consumers wait for a server that is read-only, for
/// example, but for a check that is no outage.
///
/// # Errors
///
/// Returns an error if `result` is one.
pub fn answered(result: Result<()>, is_from_server: fn(&Error) -> bool) -> Result<()> {
    match result {
        Err(error) if is_from_server(&error) => Err(Error::new(ErrorKind::Denied, error.to_string())),
        result => result,
    }
}

/// Completes the remedy for a setting of the disk, which the customers of a managed service may be unable to change.
pub fn unless_provided(remedy: &str) -> String {
    format!("{remedy}; on a managed service, ask whether the provider keeps commits safe in another way")
}

impl fmt::Display for Consequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoClaims => "messages cannot be claimed",
            Self::NoQueue => "consumers do not work correctly",
            Self::NoUpkeep => "purges or the tools for operators fail",
            Self::NoCheckpoints => {
                "consumers work without checkpoints and notice neither lost commits nor replays, and those with rate limits \
                 or ordered ids do not start"
            }
        })
    }
}
