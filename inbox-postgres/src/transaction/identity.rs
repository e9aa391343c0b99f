//! [`Identity`], which lets the store look up or interrupt one of its transactions on the server.

use inbox_core::Result;

use crate::connection::columns;
use crate::driver::Row;

/// A SQL expression that is nonzero if the server is configured with synchronous standbys.
pub(crate) const HAS_STANDBYS: &str = "octet_length(current_setting('synchronous_standby_names'))::bigint";

/// The three columns of an [`Identity`]. Statements that claim messages, or that store or complete pending messages,
/// also return these columns, so that we learn the identity without an extra round trip.
pub(crate) const IDENTITY: &str = "\
txid_current_if_assigned(), pg_backend_pid()::bigint, \
octet_length(current_setting('synchronous_standby_names'))::bigint";

columns! { identity_row { TRANSACTION, PROCESS, HAS_STANDBYS } }

/// Identifies a transaction on the server. The backend PID alone is not enough, because behind a pooler that backend
/// may be running another client's transaction by the time we use the PID.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Identity {
    pub(crate) transaction: i64,
    pub(crate) process: i64,
    pub(crate) has_standbys: bool,
}

impl Identity {
    /// Reads an identity from the first columns of `row` into `known`. If the transaction hasn't written anything, it
    /// has no id yet, and `known` stays `None`.
    ///
    /// Never overwrites `known`. A handler may have ended our transaction and begun another, and we need the id of the
    /// original transaction to look up its outcome.
    pub(crate) fn remember(known: &mut Option<Self>, row: &mut Row) -> Result<()> {
        Self::remember_from(known, row, 0)
    }

    /// Like [`remember`](Self::remember), but the identity starts at column `first`.
    pub(crate) fn remember_from(known: &mut Option<Self>, row: &mut Row, first: usize) -> Result<()> {
        if let (None, Some(transaction)) = (&known, row.take(first + identity_row::TRANSACTION)?) {
            *known = Some(Self {
                transaction,
                process: row.take(first + identity_row::PROCESS)?,
                has_standbys: row.take::<i64>(first + identity_row::HAS_STANDBYS)? != 0,
            });
        }
        Ok(())
    }
}
