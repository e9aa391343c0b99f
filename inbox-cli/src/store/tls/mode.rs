//! Levels of protection, and what a URL's parameters ask for.

use super::parameters::Parameter;
use crate::text::echo;

/// The TLS modes that PostgreSQL and MySQL share, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mode {
    Off,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// The protection that one parameter asks for.
pub(super) struct Demand {
    parameter: String,
    /// The mode to enforce. If tools disagree about the parameter, this is their most lenient reading.
    pub(super) mode: Mode,
    /// The strictest reading. A weaker connection gets a warning.
    expected: Mode,
}

impl Demand {
    pub(super) fn new(parameter: &Parameter, mode: Mode) -> Self {
        Self {
            parameter: parameter.name.clone(),
            mode,
            expected: mode,
        }
    }

    pub(super) fn expecting(self, expected: Mode) -> Self {
        Self { expected, ..self }
    }

    /// Other clients trust only the CA in the URL. sqlx ignores that CA unless the mode verifies, and also trusts the
    /// system's CAs, so only a check of the host name keeps out a stranger's certificate. A user who has chosen sqlx's
    /// own mode for verifying the CA gets no warning about that.
    pub(super) fn of_ca_file(parameter: &Parameter, is_translated: bool) -> Self {
        let expected = if is_translated {
            Mode::VerifyFull
        } else {
            Mode::VerifyCa
        };
        Self::new(parameter, Mode::Off).expecting(expected)
    }
}

/// Returns a warning if a connection in the mode `actual` may be weaker than a parameter asks for.
pub(super) fn shortfall(demands: &[Demand], actual: Mode, our_spelling: &str) -> Option<String> {
    let unmet = demands.iter().find(|demand| demand.expected > actual)?;
    let gap = match actual {
        Mode::Off => "the connection is not encrypted",
        Mode::Prefer => "TLS is optional and the server's certificate is not verified",
        Mode::Require => "the server's certificate is not verified",
        Mode::VerifyCa | Mode::VerifyFull => "the host name is not verified, and the system's CAs are trusted",
    };
    let name = echo(&unmet.parameter);
    Some(format!("despite `{name}` in the store URL, {gap}; use {our_spelling}"))
}
