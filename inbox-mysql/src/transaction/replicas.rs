//! Waits until a record is durable before the store reports its message as a duplicate. Otherwise the duplicate could
//! be acked, and a failover or crash could then lose the record and its effects.
//!
//! With semi-synchronous replication, a record can be visible before any replica has it. This happens while its commit
//! waits in `AFTER_COMMIT` mode, and after the primary restarts. We therefore commit a dummy write, the *barrier*, and
//! the server waits for a replica to acknowledge it. Replicas receive commits in order, so that replica has the record
//! too.
//!
//! Without a binary log, a record is visible while its commit is still being flushed to disk. The barrier waits for
//! that flush too, unless the server rejects the barrier because it is read-only or at its connection limit.
//!
//! Galera needs no barrier, because a record becomes visible only after the other nodes have it.

use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use sqlx::MySqlConnection;

use super::begin::Sessions;
use super::sql::barrier_write;
use crate::connection::AtLimit;
use crate::connection::script::{self, parse};
use crate::connection::server::{Replication, Variables};
use crate::error;
use crate::schema::unused_key;

/// How long to cache the server's durability settings, which an administrator can change at any time.
const SETTING_TTL: Duration = Duration::from_secs(1);

/// The `server_id` of the server from which a record was read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ServerId(pub(crate) i64);

/// What a commit may still be waiting for after its changes have become visible to other connections.
#[derive(Clone, Copy)]
enum Wait {
    Nothing,
    Disk,
    /// The flush to disk, on a server where we cannot wait for it. We would wait by committing a dummy write, but the
    /// server is read-only or at its connection limit.
    DiskWithoutBarrier,
    Replica,
}

#[derive(Clone, Copy)]
struct Setting {
    server_id: ServerId,
    read_at: Instant,
    wait: Wait,
}

pub(crate) struct Replicas {
    sessions: Arc<Sessions>,
    setting: Mutex<Option<Setting>>,
    /// The statements of the [`barrier_write`], a dummy write whose commit proves that earlier commits are durable.
    ///
    /// Every barrier writes the same row. While no replica responds, a barrier's commit keeps waiting on the server,
    /// even after we close its connection. Later barriers then time out on the row's lock. With separate rows, they
    /// would all wait too, and exhaust the server's connections.
    barrier: Vec<String>,
    /// The server and start time of the last dummy write that committed. Every commit that was visible on that server
    /// before that time is durable. The mutex is held while a dummy write is in flight.
    confirmed: tokio::sync::Mutex<Option<(ServerId, Instant)>>,
    warning: Once,
}

impl Replicas {
    pub(crate) fn new(sessions: Arc<Sessions>) -> Result<Self> {
        Ok(Self {
            barrier: barrier_write(&sessions.schema, &unused_key()?),
            sessions,
            setting: Mutex::default(),
            confirmed: tokio::sync::Mutex::default(),
            warning: Once::new(),
        })
    }

    /// Waits until the data that `conn` has read from the given server is durable. A commit can become visible to
    /// readers before it has reached the disk or a replica.
    pub(crate) async fn confirm(&self, conn: &mut MySqlConnection, server_id: Option<ServerId>) -> Result<()> {
        let Some(server_id) = server_id else { return Ok(()) };
        match self.read_setting(conn, server_id).await? {
            Wait::Nothing => Ok(()),
            Wait::Replica => self.wait_with_timeout(server_id, AtLimit::WaitForPool).await,
            Wait::Disk => self.wait_for_disk(conn, server_id).await,
            Wait::DiskWithoutBarrier => check_for_crash(conn).await,
        }
    }

    async fn wait_for_disk(&self, conn: &mut MySqlConnection, server_id: ServerId) -> Result<()> {
        match self.wait_with_timeout(server_id, AtLimit::Fail).await {
            // We wait by committing a dummy write to the pending table, so skip the wait if that table is missing or
            // inaccessible. An application that only claims messages may be set up that way. The health check reports
            // it.
            Err(error) if matches!(error.kind(), ErrorKind::Denied | ErrorKind::Schema) => {
                self.cache_setting(server_id, Instant::now(), Wait::Nothing);
                Ok(())
            }
            Err(error) => {
                let Some(rejection) = rejection_cause(&error) else {
                    return Err(error);
                };
                self.warning.call_once(|| warn_barrier_rejected(rejection));
                self.cache_setting(server_id, Instant::now(), Wait::DiskWithoutBarrier);
                check_for_crash(conn).await
            }
            Ok(()) => check_for_crash(conn).await,
        }
    }

    async fn wait_with_timeout(&self, server_id: ServerId, at_limit: AtLimit) -> Result<()> {
        let barrier = Box::pin(self.wait_for_barrier(server_id, at_limit));
        match tokio::time::timeout(self.sessions.longest_wait, barrier).await {
            Ok(Err(error)) if error.is_retryable() => Err(unconfirmed().with_source(error)),
            Ok(committed) => committed,
            Err(_) => Err(unconfirmed()),
        }
    }

    async fn read_setting(&self, conn: &mut MySqlConnection, server_id: ServerId) -> Result<Wait> {
        if let Some(known) = *self.setting.lock()
            && known.server_id == server_id
            && known.read_at.elapsed() < SETTING_TTL
        {
            return Ok(known.wait);
        }
        let read_at = Instant::now();
        let settings = Variables::settings(conn).await.map_err(error::of_statement)?;
        let wait = match settings.replication() {
            Replication::None if settings.number("innodb_flush_log_at_trx_commit") == 1 => Wait::Disk,
            _ if settings.is_on("log_bin") && settings.semi_sync().is_some() => Wait::Replica,
            _ => Wait::Nothing,
        };
        self.cache_setting(server_id, read_at, wait);
        Ok(wait)
    }

    fn cache_setting(&self, server_id: ServerId, read_at: Instant, wait: Wait) {
        *self.setting.lock() = Some(Setting {
            server_id,
            read_at,
            wait,
        });
    }

    /// Waits until a barrier (a dummy write) that started after this call has committed, which proves that all earlier
    /// commits are durable. Concurrent callers share one barrier.
    async fn wait_for_barrier(&self, server_id: ServerId, at_limit: AtLimit) -> Result<()> {
        let called_at = Instant::now();
        let mut confirmed = self.confirmed.lock().await;
        if confirmed.is_none_or(|(server, began_at)| server != server_id || began_at <= called_at) {
            let began_at = Instant::now();
            self.commit_barrier(server_id, at_limit).await?;
            *confirmed = Some((server_id, began_at));
        }
        Ok(())
    }

    async fn commit_barrier(&self, server_id: ServerId, at_limit: AtLimit) -> Result<()> {
        let mut tx = self.sessions.begin_urgently_or(at_limit).await?;
        let mut barrier = self.barrier.clone();
        barrier.push("SELECT @@server_id".to_owned());
        // Make sure that this is the server from which the record was read. After a failover it may be another server
        // that never received the record, and a commit there would prove nothing.
        if ServerId(parse(&tx.script(barrier).await?.rows[0], 0)?) != server_id {
            return Err(unconfirmed());
        }
        tx.commit().await
    }
}

/// Pings `conn` to detect whether the server has crashed since `conn` read the record, in which case the record may be
/// lost.
async fn check_for_crash(conn: &mut MySqlConnection) -> Result<()> {
    script::run(conn, vec!["DO 0".into()]).await.map(drop)
}

/// Returns the driver error if our dummy write failed because the server is read-only or at its connection limit. The
/// caller then continues without waiting for the disk. A timeout does not qualify, because it may mean that the disk
/// has stalled and the record is not durable.
fn rejection_cause(error: &Error) -> Option<&sqlx::Error> {
    let cause = error.downcast_ref::<sqlx::Error>();
    cause.filter(|cause| error::is_connection_limit(cause) || error::is_read_only(cause))
}

fn warn_barrier_rejected(rejection: &sqlx::Error) {
    tracing::warn!(
        code = "mysql_durability_unconfirmed",
        error = %rejection,
        help = "The check needs an extra writable connection, which MySQL refused; see `error`. Allow three \
                connections in addition to the pool, on a server that is not read-only. Logged once.",
        "skipped a duplicate without confirming that its first commit reached disk; a power failure now could lose its \
         effects"
    );
}

fn unconfirmed() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        "the latest commits are not confirmed, so a failover or a crash could lose them; check the replicas, the \
         server's disk and its limits of connections, and try again",
    )
}
