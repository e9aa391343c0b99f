//! Resets the role and settings between the handlers of a batch.
//!
//! `SET LOCAL` lasts until the transaction ends, so a handler would inherit the previous message's role or tenant.
//! PostgreSQL cannot list custom settings such as `app.tenant`, which leaves only `RESET ALL`. That statement returns
//! to the values from the connection's startup packet, `ALTER ROLE` and `ALTER DATABASE`. It also removes, for the rest
//! of the session, whatever was set with `SET` before the transaction. We therefore restore:
//!
//! - The role and the built-in settings, which we read before the first handler. For example, PgBouncer applies a
//!   client's `TimeZone` with `SET`. They can differ between connections, so we read them again whenever the
//!   connection has been in the pool.
//! - The rest of what a pool's hook has set, with statements from the application.
//!
//! The guard cursor, the savepoint and the isolation level are not affected.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result};

use super::{Database, PostgresTx};
use crate::connection::{columns, run_statements};
use crate::driver::Pool;

/// Generates the statements that restore the session's current state.
///
/// - We change the session user only if a handler has changed it. Before PostgreSQL's fix for CVE-2024-10978, rolling
///   back such a change also dropped the session's role.
/// - The two timeouts show the store's `SET LOCAL` values, which must not outlast the transaction.
/// - `RESET ALL` skips the transaction's characteristics, and setting them this late would fail.
const READ_SESSION: &str = "\
SELECT format('SELECT pg_catalog.set_config(''session_authorization'', %1$L, false) WHERE session_user <> %1$L',
              session_user),
       coalesce('SELECT ' || string_agg(format('pg_catalog.set_config(%L, %L, false)', name, current_setting(name)),
                                        ', '), ''),
       format('SET ROLE %L', current_setting('role'))
FROM pg_catalog.pg_settings
WHERE source = 'session' AND name NOT IN ('lock_timeout', 'idle_in_transaction_session_timeout',
                                          'transaction_isolation', 'transaction_read_only', 'transaction_deferrable')";

columns! { session_row { USER, SETTINGS, ROLE } }

/// What the store does between two handlers that share a transaction.
#[derive(Debug, Clone)]
pub(crate) enum BetweenHandlers {
    /// The application opened the pool, and has not said what the pool's hooks set.
    Undecided,
    /// Resets the session, and then runs these statements from the application.
    Reset(Arc<str>),
    ShareSettings,
}

impl BetweenHandlers {
    /// Returns the application's statements, or `None` if the store resets nothing.
    fn restore(&self) -> Result<Option<&str>> {
        match self {
            Self::Reset(restore) => Ok(Some(restore)),
            Self::ShareSettings => Ok(None),
            Self::Undecided => Err(Error::new(
                ErrorKind::InvalidInput,
                "in a batch, a handler's role and `SET LOCAL` settings would leak to later messages, and resetting \
                 them could remove what your connection pool has set; on `PostgresInbox::builder`, call \
                 `reset_between_handlers` with the `SET` statements of the pool's hooks, or with \"\" if there are \
                 none; if no handler changes the role or a setting, call `share_settings_between_handlers` instead",
            )),
        }
    }
}

/// How to return a transaction to the state in which its first handler found it.
pub(super) struct Reset {
    statements: String,
    /// The transaction's `uses` when it was last in that state, or `None` before its first handler.
    uses: Option<usize>,
}

impl<P: Pool> PostgresTx<P> {
    /// Keeps the reset for a chained transaction. The session is the same, and reading `pg_settings` takes the server
    /// as long as several simple handlers do.
    pub(super) fn chain_reset(&mut self, idle_limit: Duration) {
        // The statements also restore the idle limit.
        self.reset.take_if(|_| self.idle_limit != Some(idle_limit));
        if let Some(reset) = &mut self.reset {
            reset.uses = None;
        }
    }
}

impl<P: Pool> Database<P> {
    /// The first call in a transaction reads the session's state, and later calls restore it.
    pub(crate) async fn isolate_handler(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        let Some(restore) = self.between_handlers.restore()? else {
            return Ok(());
        };
        let uses = *tx.uses.get_mut();
        match &mut tx.reset {
            None => {
                let statements = self.reset_statements(tx, restore).await?;
                let uses = Some(*tx.uses.get_mut());
                tx.reset = Some(Box::new(Reset { statements, uses }));
                Ok(())
            }
            Some(reset) => {
                // The previous handler may not have touched the connection, for example because its message is ignored.
                if reset.uses.replace(uses).is_none_or(|previous| previous == uses) {
                    return Ok(());
                }
                let sent = send::<P>(tx.conn.get_mut(), &reset.statements).await;
                tx.close_if_broken(sent)
            }
        }
    }

    /// Tries a reset, so that a mistake in the application's statements stops the startup instead of failing batches.
    pub(crate) async fn check_handler_isolation(&self) -> Result<()> {
        let Some(restore) = self.between_handlers.restore()? else {
            return Ok(());
        };
        let (mut tx, _) = self.begin_for_caller(Some(self.own_idle_limit), None).await?;
        let statements = self.reset_statements(&mut tx, restore).await?;
        match tx.run(&statements).await {
            Ok(()) => tx.rollback().await,
            Err(error) if error.is_retryable() => Err(error),
            Err(error) => {
                let message = "could not reset the session, as the store does between the handlers of a batch; check \
                               the statements that you pass to `reset_between_handlers`";
                Err(Error::new(ErrorKind::InvalidInput, message).with_source(error))
            }
        }
    }

    async fn reset_statements(&self, tx: &mut PostgresTx<P>, restore: &str) -> Result<String> {
        let mut row = tx.row(self.query(READ_SESSION)).await?;
        let user: String = row.take(session_row::USER)?;
        let settings: String = row.take(session_row::SETTINGS)?;
        let role: String = row.take(session_row::ROLE)?;
        let timeouts = self.setups.timeouts(tx.idle_limit);
        // Leave the handler's role first, because it may lack EXECUTE on `set_config`, and some settings need the login
        // role's privileges. The line break ends a trailing comment in `restore`.
        Ok(format!(
            "SET ROLE NONE; {user}; RESET ALL; {settings}; {restore}\n; {role}; {timeouts}"
        ))
    }
}

/// Runs statements, without waiting for the response if the driver [pipelines](Pool::PIPELINES). A failure then aborts
/// the transaction, so the next handler still cannot write with the wrong settings.
async fn send<P: Pool>(conn: &mut P::Connection, statements: &str) -> Result<()> {
    let mut run = pin!(run_statements(conn, statements));
    if !P::PIPELINES {
        return run.await;
    }
    match run.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => Ok(()),
    }
}
