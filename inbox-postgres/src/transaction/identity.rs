//! [`Identity`], by which the store asks the server about one of its transactions.

use inbox_core::Result;

use crate::connection::columns;
use crate::driver::Row;

/// A column that is not 0 if the server has synchronous standbys.
pub(crate) const HAS_STANDBYS: &str = "octet_length(current_setting('synchronous_standby_names'))::bigint";

/// The three columns of an [`Identity`]. Statements that claim, settle or park return them, so they cost no round trip.
pub(crate) const IDENTITY: &str = "\
txid_current_if_assigned(), pg_backend_pid()::bigint, \
octet_length(current_setting('synchronous_standby_names'))::bigint";

columns! { identity_row { TRANSACTION, PROCESS, HAS_STANDBYS } }

/// A transaction as the server knows it. A pooler can move a client to another process, so both numbers are needed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Identity {
    pub(crate) transaction: i64,
    pub(crate) process: i64,
    pub(crate) has_standbys: bool,
}

impl Identity {
    /// Reads the first columns of `row` into `known`. Keeps an earlier identity, because a handler may have begun
    /// another transaction since. A transaction that has written nothing has none.
    pub(crate) fn remember(known: &mut Option<Self>, row: &mut Row) -> Result<()> {
        Self::remember_from(known, row, 0)
    }

    /// The same for the columns from `first` on.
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
