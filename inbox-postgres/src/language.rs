//! Checks that a driver which [infers the codes of errors](Pool::infers_codes) understands the server.

use inbox_core::{Health, Result, Transactions};

use crate::driver::{Connection, Pool};
use crate::error;
use crate::store::PostgresInbox;

/// `invalid_savepoint_specification`, by which the store notices that a handler has replaced its transaction.
const NO_SUCH_SAVEPOINT: &str = "3B001";

impl<P: Pool> PostgresInbox<P> {
    /// Provokes an error, because `lc_messages` can be empty, and the server's environment then decides.
    pub(crate) async fn check_language(&self, health: &mut Health) -> Result<()> {
        if !P::infers_codes() {
            return Ok(());
        }
        let mut tx = self.begin_read_committed().await?;
        let provoked = tx.conn().run("RELEASE SAVEPOINT inbox_checks_the_language").await;
        self.rollback(tx).await?;
        let code = provoked
            .err()
            .and_then(|error| error::code_of::<P::Connection>(&*error));
        if code.as_deref() != Some(NO_SUCH_SAVEPOINT) {
            health.fault(
                "the driver reports no codes of errors, and the server's texts are not in English: the store does not \
                 recognize deadlocks and timeouts, and a handler that sends its own ROLLBACK can repeat effects",
                "set lc_messages = 'C' for this role, or update to diesel 2.4",
            );
        }
        Ok(())
    }
}
