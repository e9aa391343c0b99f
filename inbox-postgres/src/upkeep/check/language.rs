//! Checks that a driver which [infers the codes of errors](Pool::infers_codes) understands the server.

use inbox_core::{Error, ErrorKind, Health, Result};

use crate::driver::Pool;
use crate::error::{self, code};
use crate::upkeep::Maintenance;

const PROBLEM: &str = "the driver reports no codes of errors, and the server's texts are not in English: the store does \
                       not recognize deadlocks and timeouts, and a handler that sends its own ROLLBACK can repeat effects";
const REMEDY: &str = "set lc_messages = 'C' for this role, or update to diesel 2.4";

impl<P: Pool> Maintenance<'_, P> {
    pub(crate) async fn check_language(&self, health: &mut Health) -> Result<()> {
        if !self.understands_errors().await? {
            health.fault(PROBLEM, REMEDY);
        }
        Ok(())
    }

    pub(crate) async fn require_language(&self) -> Result<()> {
        if !self.understands_errors().await? {
            return Err(Error::new(ErrorKind::Schema, format!("{PROBLEM}; {REMEDY}")));
        }
        Ok(())
    }

    /// Provokes an error, because `lc_messages` can be empty, and the server's environment then decides.
    async fn understands_errors(&self) -> Result<bool> {
        if !P::infers_codes() {
            return Ok(true);
        }
        let mut tx = self.db.begin_read_committed().await?;
        let provoked = tx.run("RELEASE SAVEPOINT inbox_checks_the_language").await;
        // This fails if the error was that of a lost connection.
        tx.rollback().await?;
        match provoked {
            // By this code, the store notices that a handler has replaced its transaction.
            Err(error) if error::has_code::<P::Connection>(&error, code::UNDEFINED_SAVEPOINT) => Ok(true),
            // A cancelled statement, for example, says nothing about the language.
            Err(error) if error.kind() != ErrorKind::Store => Err(error),
            _ => Ok(false),
        }
    }
}
