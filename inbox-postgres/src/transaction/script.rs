//! *Scripts*: whole transactions in one request, for the frequent and small tasks of an idle consumer.
//!
//! A script is one text from `BEGIN` to the end, with the usual settings, so no pooler can come between its statements. The
//! server plans it each time, and sends its rows as text. So busy consumers and large payloads use prepared statements.

use inbox_core::{Error, ErrorKind, Result};

use super::Database;
use super::inline::with_arguments;
use crate::connection::Borrowed;
use crate::driver::{Pool, Query, Row, TextRow};
use crate::error::{self, code};

#[derive(Clone, Copy)]
pub(crate) enum End {
    Commit,
    Rollback,
}

impl<P: Pool> Database<P> {
    /// Returns whether scripts are worth a try. The first transaction has to [note the session](Self::remember_session).
    pub(crate) fn has_scripts(&self) -> bool {
        P::RUNS_SCRIPTS && self.setups.session.get().is_some()
    }

    /// Runs `queries` in one request, and returns the rows of all. They must be safe to repeat. If the future is dropped, the
    /// server may still commit.
    ///
    /// Returns `None` if the caller has to use an ordinary transaction. It also has to after an error whose meaning depends
    /// on the statement that has failed: at `BEGIN`, an unknown code is a proxy's word for an outage.
    pub(crate) async fn try_script(&self, setup: &str, queries: &[Query<'_>], end: End) -> Result<Option<Vec<Row>>> {
        let answer = self.try_script_and_hold(setup, queries, end).await?;
        Ok(answer.map(|(rows, mut conn)| {
            conn.give_back();
            rows
        }))
    }

    /// Like [`try_script`](Self::try_script), for a caller that may have to close the connection.
    pub(crate) async fn try_script_and_hold(
        &self,
        setup: &str,
        queries: &[Query<'_>],
        end: End,
    ) -> Result<Option<(Vec<Row>, Borrowed<P>)>> {
        if !self.has_scripts() {
            return Ok(None);
        }
        let Some(script) = text(setup, queries, end) else {
            return Ok(None);
        };
        let conn = Borrowed::acquire(&self.pool).await;
        let mut conn = conn.map_err(error::of_begin::<P::Connection>)?;
        let error = match P::run_script(conn.get_mut(), &script).await {
            Ok(results) => return Ok(Some((rows_of_queries(results, queries.len())?, conn))),
            Err(error) => error,
        };
        let error = error::of_statement::<P::Connection>(error);
        if error::has_code::<P::Connection>(&error, code::INSUFFICIENT_PRIVILEGE) || error.is_retryable() {
            return Err(error);
        }
        tracing::debug!(%error, "a transaction in one request has failed; sending its statements one by one");
        Ok(None)
    }
}

fn text(setup: &str, queries: &[Query<'_>], end: End) -> Option<String> {
    let queries: Vec<String> = queries.iter().map(with_arguments).collect::<Option<_>>()?;
    let queries = queries.join("; ");
    let end = match end {
        End::Commit => "COMMIT",
        End::Rollback => "ROLLBACK",
    };
    Some(format!(
        "BEGIN; {setup}; SET LOCAL bytea_output = hex; {queries}; {end}"
    ))
}

/// Counts from the end, because the setup can have any number of statements.
fn rows_of_queries(results: Vec<Vec<TextRow>>, queries: usize) -> Result<Vec<Row>> {
    let Some(first) = results.len().checked_sub(queries + 1) else {
        let message = "the database did not answer each statement";
        return Err(Error::new(ErrorKind::Store, message));
    };
    Ok(results.into_iter().skip(first).flatten().map(Row::from_texts).collect())
}
