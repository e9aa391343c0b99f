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

use super::begin::Sessions;
use crate::connection::script::parse;
use crate::connection::server::Variables;
use crate::error;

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
    setting: Mutex<Option<Setting>>,
    /// Statements that insert a record and delete it again. This leaves nothing, but reaches the binary log.
    ///
    /// It is always the same record. A commit waits on the server even after its connection is closed. Later changes
    /// then end with a lock timeout, so they do not use up the server's connections.
    change: Vec<String>,
    /// Where and when the last confirmed change began. It is locked during a change.
    confirmed: tokio::sync::Mutex<Option<(Primary, Instant)>>,
}

impl Replicas {
    pub(crate) fn new(sessions: Arc<Sessions>, change: Vec<String>) -> Self {
        Self {
            sessions,
            setting: Mutex::default(),
            change,
            confirmed: tokio::sync::Mutex::default(),
        }
    }

    /// Waits until what `conn` has read from `primary` is as durable as a commit.
    pub(crate) async fn confirm(&self, conn: &mut MySqlConnection, primary: Option<Primary>) -> Result<()> {
        let Some(primary) = primary else { return Ok(()) };
        if !self.commits_wait(conn, primary).await? {
            return Ok(());
        }
        match tokio::time::timeout(self.sessions.longest_wait, Box::pin(self.wait_for_a_change(primary))).await {
            Ok(Err(error)) if error.is_retryable() => Err(unconfirmed().with_source(error)),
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

    /// Waits until a change is confirmed that began after this call. Callers that wait together share one.
    async fn wait_for_a_change(&self, primary: Primary) -> Result<()> {
        let called_at = Instant::now();
        let mut confirmed = self.confirmed.lock().await;
        if confirmed.is_none_or(|(server, began_at)| server != primary || began_at <= called_at) {
            let began_at = Instant::now();
            self.commit_a_change(primary).await?;
            *confirmed = Some((primary, began_at));
        }
        Ok(())
    }

    async fn commit_a_change(&self, primary: Primary) -> Result<()> {
        let mut tx = self.sessions.begin_urgently().await?;
        let mut change = self.change.clone();
        change.push("SELECT @@server_id".to_owned());
        // After a failover, this connection may lead to a server that never got the record.
        if Primary(parse(&tx.script(change).await?.rows[0], 0)?) != primary {
            return Err(unconfirmed());
        }
        tx.commit().await
    }
}

fn unconfirmed() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        "no replica has confirmed the latest commits, so a failover could lose them; check the replicas, and try again",
    )
}
