//! Checks that a driver which [infers the codes of errors](Pool::infers_codes) understands the server.

use inbox_core::{Error, ErrorKind, Health, Result, Transactions};

use crate::driver::{Connection, Pool};
use crate::error;
use crate::store::PostgresInbox;

/// `invalid_savepoint_specification`, by which the store notices that a handler has replaced its transaction.
const NO_SUCH_SAVEPOINT: &str = "3B001";

const PROBLEM: &str = "the driver reports no codes of errors, and the server's texts are not in English: the store does \
                       not recognize deadlocks and timeouts, and a handler that sends its own ROLLBACK can repeat effects";
const REMEDY: &str = "set lc_messages = 'C' for this role, or update to diesel 2.4";

impl<P: Pool> PostgresInbox<P> {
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
        let mut tx = self.begin_read_committed().await?;
        let provoked = tx.conn().run("RELEASE SAVEPOINT inbox_checks_the_language").await;
        // This fails if the error was that of a lost connection.
        self.rollback(tx).await?;
        let Err(provoked) = provoked else {
            return Ok(false);
        };
        let code = error::code_of::<P::Connection>(&*provoked);
        if code.as_deref() == Some(NO_SUCH_SAVEPOINT) {
            return Ok(true);
        }
        let error = error::of_statement::<P::Connection>(provoked);
        match error.kind() {
            ErrorKind::Store => Ok(false),
            // A cancelled statement, for example, says nothing about the language.
            _ => Err(error),
        }
    }
}
