//! Makes sure that a record is as durable as a commit, before the store reports a duplicate.
//!
//! With semi-synchronous replication, a record can be visible although no replica has it: while its commit waits with
//! `AFTER_COMMIT`, or after a restart of the primary. Replicas receive commits in order, so the store commits a change
//! of its own, and the server waits for a replica as usual. Galera shows a record only after the other nodes have it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use sqlx::MySqlConnection;

use crate::script::parse;
use crate::server::Variables;
use crate::session::Sessions;
use crate::sql::Statements;
use crate::tx::MySqlTx;
use crate::{end, error, random};

/// How long the store relies on a setting that it has read. Administrators can change it at any time.
const SETTING_LIFETIME: Duration = Duration::from_secs(1);

/// The `server_id` of a server that writes a binary log, and can therefore have replicas.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Primary(pub(crate) i64);

#[derive(Clone, Copy)]
struct Setting {
    primary: Primary,
    read_at: Instant,
    commits_wait: bool,
}

pub(crate) struct Replicas {
    sessions: Arc<Sessions>,
    sql: Arc<Statements>,
    setting: Mutex<Option<Setting>>,
}

impl Replicas {
    pub(crate) const fn new(sessions: Arc<Sessions>, sql: Arc<Statements>) -> Self {
        Self {
            sessions,
            sql,
            setting: Mutex::new(None),
        }
    }

    /// Waits until what `conn` has read from `primary` is as durable as a commit.
    pub(crate) async fn confirm(&self, conn: &mut MySqlConnection, primary: Option<Primary>) -> Result<()> {
        let Some(primary) = primary else { return Ok(()) };
        if !self.commits_wait(conn, primary).await? {
            return Ok(());
        }
        let longest_wait = Duration::from_secs(self.sessions.longest_wait);
        match tokio::time::timeout(longest_wait, Box::pin(self.commit_a_change(primary))).await {
            Ok(Err(error)) if error.kind() == ErrorKind::OutcomeUnknown => Err(unconfirmed().with_source(error)),
            Ok(committed) => committed,
            Err(_) => Err(unconfirmed()),
        }
    }

    async fn commits_wait(&self, conn: &mut MySqlConnection, primary: Primary) -> Result<bool> {
        if let Some(known) = *self.setting.lock()
            && known.primary == primary
            && known.read_at.elapsed() < SETTING_LIFETIME
        {
            return Ok(known.commits_wait);
        }
        let read_at = Instant::now();
        let settings = Variables::settings(conn).await.map_err(error::of_statement)?;
        let commits_wait = settings.semi_sync().is_some();
        *self.setting.lock() = Some(Setting {
            primary,
            read_at,
            commits_wait,
        });
        Ok(commits_wait)
    }

    /// Inserts a record and deletes it again. This leaves nothing, but reaches the binary log.
    async fn commit_a_change(&self, primary: Primary) -> Result<()> {
        let key = random::key()?;
        let mut tx = MySqlTx::open_urgently(&self.sessions).await?;
        let change = vec![
            self.sql.records.claim_at_begin(key.group(), key.id().into()),
            self.sql.records.delete(key.group(), key.id().as_uuid()),
            "SELECT @@server_id".to_owned(),
        ];
        // After a failover, this connection may lead to a server that never got the record.
        if Primary(parse(&tx.script(change).await?.rows[0], 0)?) != primary {
            return Err(unconfirmed());
        }
        end::commit(tx, &self.sql).await
    }
}

fn unconfirmed() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        "the message has a record, but no replica has confirmed it, so a failover could lose it; check the replicas, \
         and process the message again",
    )
}
