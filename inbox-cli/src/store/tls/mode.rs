//! TLS modes, and the mode that each URL parameter asks for.

use super::Driver;
use crate::store::parameters::Parameter;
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

/// The TLS mode that one URL parameter asks for.
pub(super) struct Demand {
    parameter: String,
    /// The mode to enforce. Database clients can disagree about a URL parameter: for `ssl=true`, some only encrypt, and
    /// others also verify the server. We enforce the most lenient interpretation.
    pub(super) mode: Mode,
    /// The strictest mode that any database client derives from this URL parameter. We warn if the connection's actual
    /// mode is weaker.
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

    /// Returns the demand for a URL parameter that names a CA file. It enforces nothing, but can cause a warning.
    ///
    /// sqlx ignores the CA file unless the TLS mode verifies certificates. Even then, it also trusts the system's CAs,
    /// while other clients trust only the named CA. In `VerifyCa` mode, sqlx would thus accept a public certificate for
    /// any host. We therefore warn below `VerifyFull`, which also checks the host name.
    pub(super) fn of_ca_file(parameter: &Parameter) -> Self {
        Self::new(parameter, Mode::Off).expecting(Mode::VerifyFull)
    }
}

/// Returns a warning if a URL parameter asks for stricter TLS than the connection's `actual` mode.
pub(super) fn shortfall(demands: &[Demand], actual: Mode, driver: Driver) -> Option<String> {
    let unmet = demands.iter().find(|demand| demand.expected > actual)?;
    let gap = match actual {
        Mode::Off => "the connection is not encrypted",
        Mode::Prefer => "TLS is optional and the server's certificate is not verified",
        Mode::Require => "the server's certificate is not verified",
        Mode::VerifyCa | Mode::VerifyFull => "the host name is not verified, and the system's CAs are trusted",
    };
    let name = echo(&unmet.parameter);
    let syntax = driver.verified_tls_syntax();
    Some(format!("despite `{name}` in the store URL, {gap}; use {syntax}"))
}
