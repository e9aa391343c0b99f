//! A PostgreSQL server with a standby.

use std::fs;

use crate::host::Host;
use crate::postgres::{Postgres, Stop};
use crate::shell::Folder;

const FIRST_HOST: Host = Host::ALL[0];

/// A private primary with one standby. The primary's address stays the same after a failover, as it does behind a proxy.
///
/// All methods block until the servers are in the new state, and panic if that takes longer than five minutes.
#[derive(Debug)]
pub struct ReplicatedPostgres {
    primary: Postgres,
    standby: Postgres,
    /// The standby runs on the next host.
    primary_host: Host,
    /// What `pg_stat_replication` says about a healthy standby.
    sync_state: &'static str,
}

impl ReplicatedPostgres {
    /// Starts both servers. Commits wait for the standby.
    pub fn start() -> Self {
        let primary = Postgres::create_in(Folder::on(FIRST_HOST));
        primary.query("ALTER SYSTEM SET synchronous_standby_names = '*'");
        Self::add_standby(primary, "sync")
    }

    /// Starts both servers. Commits do not wait for the standby.
    pub fn start_asynchronous() -> Self {
        Self::add_standby(Postgres::create_in(Folder::on(FIRST_HOST)), "async")
    }

    fn add_standby(primary: Postgres, sync_state: &'static str) -> Self {
        primary.query("ALTER SYSTEM SET wal_retrieve_retry_interval = '100ms'");
        primary.query("SELECT pg_reload_conf()");
        let servers = Self {
            standby: primary.start_standby(FIRST_HOST.next()),
            primary_host: FIRST_HOST,
            primary,
            sync_state,
        };
        servers.wait_for_standby();
        servers
    }

    /// Returns the URL of the primary.
    pub fn url(&self) -> String {
        self.primary.url()
    }

    /// Returns the port of the primary.
    pub const fn port(&self) -> u16 {
        self.primary.port()
    }

    /// Returns the URL of the standby, which changes at a failover.
    pub fn standby_url(&self) -> String {
        self.standby.url()
    }

    /// Stops the standby, so that commits on the primary wait.
    pub fn stop_standby(&mut self) {
        self.standby.stop(Stop::Immediate);
    }

    /// Waits until the standby has all commits so far, and then [stops](Self::stop_standby) it.
    pub fn begin_lag(&mut self) {
        let end = self.primary.query("SELECT pg_current_wal_flush_lsn()");
        let has_all = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        self.standby.wait_until("the replication", &has_all);
        self.stop_standby();
    }

    /// Starts the [stopped](Self::stop_standby) standby again.
    pub fn start_standby(&mut self) {
        self.standby.start_again();
        self.wait_for_standby();
    }

    /// Crashes the primary and starts it again. Commits that were waiting for the standby are then visible.
    pub fn restart_primary(&mut self) {
        self.primary.stop(Stop::Immediate);
        self.primary.start_again();
    }

    /// Cancels the wait of every commit that is waiting for the standby, so that those commits succeed. Returns their
    /// number.
    pub fn cancel_waiting_commits(&self) -> usize {
        self.primary.cancel_waiting_commits()
    }

    /// Returns the number of commits that wait for the standby.
    pub fn waiting_commits(&self) -> usize {
        let waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        self.primary.query(waiting).lines().count()
    }

    /// Destroys the primary, promotes the standby (even a stopped one), and starts a new standby.
    ///
    /// # Panics
    ///
    /// Panics if the servers' data cannot be moved.
    pub fn fail_over(&mut self) {
        self.primary.stop(Stop::Immediate);
        self.standby.stop(Stop::Immediate);
        let data = self.primary.data_folder();
        fs::remove_dir_all(&data)
            .and_then(|()| fs::rename(self.standby.data_folder(), &data))
            .unwrap_or_else(|error| panic!("{}: {error}", data.display()));
        self.primary.start_again();
        self.primary.promote();
        self.standby = self.primary.start_standby(self.primary_host.next());
        self.wait_for_standby();
    }

    /// Returns the host of the primary.
    pub const fn primary_host(&self) -> Host {
        self.primary_host
    }

    /// Promotes the standby at its own address, and gives it a standby on the third host. Returns the old primary, which
    /// keeps running.
    pub fn promote_standby(&mut self) -> Postgres {
        self.standby.promote();
        self.primary_host = self.primary_host.next();
        let new_standby = self.standby.start_standby(self.primary_host.next());
        let promoted = std::mem::replace(&mut self.standby, new_standby);
        let old = std::mem::replace(&mut self.primary, promoted);
        self.wait_for_standby();
        old
    }

    fn wait_for_standby(&self) {
        let state = self.sync_state;
        let is_there = format!("SELECT count(*) = 1 FROM pg_stat_replication WHERE sync_state = '{state}'");
        self.primary.wait_until("the standby", &is_there);
    }
}
