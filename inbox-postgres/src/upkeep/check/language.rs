//! Checks that the server's error messages are in English, for drivers that [infer error codes](Pool::infers_codes)
//! from them.

use inbox_core::{Error, ErrorKind, Health, Result};

use crate::driver::Pool;
use crate::error::{self, code};
use crate::upkeep::Maintenance;

const PROBLEM: &str = "the driver reports no error codes, and the server's messages are not in English: the store \
     does not recognize deadlocks and timeouts, and a handler that sends its own ROLLBACK can repeat effects";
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

    /// Provokes a known error and checks that the driver recognizes it. Reading `lc_messages` isn't enough: if it is
    /// empty, the server's environment determines the language.
    async fn understands_errors(&self) -> Result<bool> {
        if !P::infers_codes() {
            return Ok(true);
        }
        let mut tx = self.db.begin_read_committed().await?;
        let provoked = tx.run("RELEASE SAVEPOINT inbox_checks_the_language").await;
        // The statement above is meant to fail. If it failed because the connection was lost, this rollback fails too,
        // and we return that error.
        tx.rollback().await?;
        match provoked {
            // The driver recognized the missing savepoint. The store relies on this very error to notice that a handler
            // has ended its transaction and begun another.
            Err(error) if error::has_code::<P::Connection>(&error, code::UNDEFINED_SAVEPOINT) => Ok(true),
            // Other recognized errors, such as a cancelled statement, tell us nothing about the language.
            Err(error) if error.kind() != ErrorKind::Store => Err(error),
            _ => Ok(false),
        }
    }
}
