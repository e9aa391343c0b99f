//! A PgBouncer that forwards to a PostgreSQL server.

use std::fs;
use std::process::Command;

use crate::postgres::{is_ready, run};
use crate::programs::find;
use crate::shell::{Folder, Shell, free_port};

/// A private PgBouncer in transaction mode.
#[derive(Debug)]
pub struct PgBouncer {
    /// Stops PgBouncer when dropped.
    _shell: Shell,
    port: u16,
}

impl PgBouncer {
    /// Starts a PgBouncer with this many connections to the server on `host` and `port`. On each new server connection,
    /// it runs the statement `first`, which must not contain quotes.
    ///
    /// # Panics
    ///
    /// Panics if PgBouncer is not installed or does not start within five minutes.
    pub fn before(host: &str, port: u16, server_connections: u32, first: Option<&str>) -> Self {
        Self::as_role("postgres", host, port, server_connections, first)
    }

    /// Like [`before`](Self::before), but logs in to the server as `role`, whose password is its name.
    ///
    /// # Panics
    ///
    /// Panics if PgBouncer is not installed or does not start within five minutes.
    pub fn as_role(role: &str, host: &str, port: u16, server_connections: u32, first: Option<&str>) -> Self {
        let folder = Folder::new();
        let own_port = free_port();
        let file = folder.path().join("pgbouncer.ini");
        let first = first.map(|sql| format!(" connect_query='{sql}'")).unwrap_or_default();
        // Without `ignore_startup_parameters`, PgBouncer rejects sqlx's connections.
        let settings = format!(
            "[databases]\n* = host={host} port={port} user={role} password={role}{first}\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {own_port}\nunix_socket_dir =\nauth_type = any\n\
             admin_users = postgres\n\
             pool_mode = transaction\ndefault_pool_size = {server_connections}\n\
             ignore_startup_parameters = extra_float_digits\n"
        );
        fs::write(&file, settings).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let program = find("pgbouncer", "pgbouncer");
        let mut shell = folder.into_shell(&[program.as_os_str(), file.as_os_str()], "TERM");
        shell.send("start");
        let pg_isready = find("pg_isready", "postgresql");
        shell.wait_until("PgBouncer", || is_ready(&pg_isready, own_port));
        Self {
            _shell: shell,
            port: own_port,
        }
    }

    /// Runs a command on PgBouncer's console, such as `DISABLE postgres`.
    ///
    /// # Panics
    ///
    /// Panics if the command fails.
    pub fn command(&self, command: &str) {
        let console = format!("postgres://postgres@127.0.0.1:{}/pgbouncer", self.port);
        run(Command::new(find("psql", "postgresql")).args(["--no-psqlrc", "--command", command, &console]));
    }

    /// Returns the URL of the `postgres` database through PgBouncer.
    pub fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }
}
