//! [`WaitFor`]: waits until writes have reached replicas or disks.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result};
use redis::{Cmd, Value as Reply, cmd, from_redis_value_ref};

use crate::connection::{Connection, pipeline};
use crate::error::{self, server_error};

/// How durable a commit must be before its message is acknowledged. See
/// [`Builder::wait_for`](crate::Builder::wait_for).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WaitFor {
    /// Wait until replicas have the commit in memory (`WAIT`).
    Replicas {
        /// The number of replicas.
        count: u32,
        /// How long to wait, at least 1 millisecond.
        within: Duration,
    },
    /// Wait until the primary and replicas have written the commit to disk (`WAITAOF`). Requires Redis 7.2 or Valkey,
    /// and `appendonly yes`.
    Disk {
        /// The number of replicas, which can be 0.
        replicas: u32,
        /// How long to wait, at least 1 millisecond.
        within: Duration,
    },
}

impl WaitFor {
    pub(crate) const fn replicas(self) -> u32 {
        let (Self::Replicas { count: replicas, .. } | Self::Disk { replicas, .. }) = self;
        replicas
    }

    pub(crate) const fn within(self) -> Duration {
        let (Self::Replicas { within, .. } | Self::Disk { within, .. }) = self;
        within
    }

    pub(crate) fn command(self) -> Cmd {
        // Use at least 1 ms, because Redis treats a timeout of 0 as infinite.
        let millis = u32::try_from(self.within().as_millis()).unwrap_or(u32::MAX).max(1);
        match self {
            Self::Replicas { count, .. } => cmd("WAIT").arg(count).arg(millis).take(),
            Self::Disk { replicas, .. } => cmd("WAITAOF").arg(1).arg(replicas).arg(millis).take(),
        }
    }

    fn is_reached(self, reply: &Reply) -> bool {
        match self {
            Self::Replicas { count, .. } => from_redis_value_ref(reply).is_ok_and(|reached: u32| reached >= count),
            Self::Disk { replicas, .. } => {
                from_redis_value_ref(reply).is_ok_and(|(local, reached): (u32, u32)| local == 1 && reached >= replicas)
            }
        }
    }

    /// Waits until the connection's last write, and therefore every earlier write on the server, is durable. If `write`
    /// is given, that command is pipelined ahead of the wait.
    pub(crate) async fn wait(self, connection: &mut Connection, write: Option<Cmd>) -> Result<()> {
        let failed = |error| {
            let message = format!("could not wait for the replicas: {error}");
            // A freshly demoted primary rejects `WAIT` with a generic error, so treat unclassified errors as outages.
            let kind = match error::kind_of(&error) {
                ErrorKind::Store => ErrorKind::Unavailable,
                kind => kind,
            };
            Error::new(kind, message).with_source(error)
        };
        let commands = pipeline(write.into_iter().chain([self.command()]));
        let replies = connection.send_once(&commands, self.within()).await.map_err(failed)?;
        if let Some(error) = replies.iter().find_map(server_error) {
            return Err(failed(error));
        }
        if replies.last().is_some_and(|reply| self.is_reached(reply)) {
            return Ok(());
        }
        // A replica may be silent because a failover has promoted it, leaving us connected to the old primary. Close
        // our sockets, so that the next connection looks up the primary again.
        connection.drop_all_sockets();
        let message = format!(
            "the latest writes did not reach the required replicas ({}) or disks within {:?}; check the replication",
            self.replicas(),
            self.within()
        );
        Err(Error::new(ErrorKind::Unavailable, message))
    }
}
