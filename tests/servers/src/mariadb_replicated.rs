//! A MariaDB server with an asynchronous replica.

use crate::backup::replace;
use crate::{MySql, Stop, unique_name};

/// A private primary whose commits do not wait for its replica. The primary's address stays the same after a failover, as
/// it does behind a proxy.
///
/// All methods block until the servers are in the new state, and panic if that takes longer than five minutes.
#[derive(Debug)]
pub struct ReplicatedMariaDb {
    primary: MySql,
    replica: MySql,
}

impl ReplicatedMariaDb {
    /// Starts both servers, with the empty database `test`.
    pub fn start() -> Self {
        let [primary, replica] = [1, 2].map(|id| {
            let mut server = MySql::create(None);
            server.configure(&format!(
                "log-bin = binlog\nsync_binlog = 1\nlog-slave-updates\nserver-id = {id}"
            ));
            server.start_again();
            server
        });
        primary.wait_for_output("CREATE DATABASE IF NOT EXISTS test", "");
        let servers = Self { primary, replica };
        servers.follow();
        servers
    }

    /// Returns the URL of the primary.
    pub fn url(&self) -> String {
        self.primary.url()
    }

    /// Crashes the primary and starts it again.
    pub fn restart_primary(&mut self) {
        self.primary.stop(Stop::Immediate);
        self.primary.start_again();
    }

    /// Waits until the replica has all commits so far, and then stops replication.
    pub fn begin_lag(&self) {
        let mark = unique_name();
        let write = format!("CREATE OR REPLACE VIEW test.replicated AS SELECT '{mark}' AS mark");
        self.primary.wait_for_output(&write, "");
        self.replica.wait_for_output("SELECT mark FROM test.replicated", &mark);
        self.replica.wait_for_output("STOP SLAVE", "");
    }

    /// Destroys the primary, promotes the replica, and starts a new replica.
    pub fn fail_over(&mut self) {
        self.primary.stop(Stop::Immediate);
        self.replica.wait_for_output("STOP SLAVE; RESET SLAVE ALL", "");
        self.replica.stop(Stop::Fast);
        replace(&self.primary.folder().join("data"), &self.replica.folder().join("data"));
        self.primary.start_again();
        self.replica.start_again();
        self.follow();
    }

    fn follow(&self) {
        let follow = format!(
            "STOP SLAVE; SET GLOBAL gtid_slave_pos = @@gtid_binlog_pos;
             CHANGE MASTER TO MASTER_HOST = '127.0.0.1', MASTER_PORT = {}, MASTER_USER = 'root',
                 MASTER_USE_GTID = slave_pos, MASTER_CONNECT_RETRY = 1;
             START SLAVE",
            self.primary.port()
        );
        self.replica.wait_for_output(&follow, "");
    }
}
