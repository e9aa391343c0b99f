//! A PgBouncer that forwards to a PostgreSQL server.

use std::fs;

use crate::postgres::is_ready;
use crate::programs::find;
use crate::shell::{Folder, Shell, free_port};

/// A private PgBouncer in transaction mode.
#[derive(Debug)]
pub struct PgBouncer {
    /// Stops the program when dropped.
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
        let folder = Folder::new();
        let own_port = free_port();
        let file = folder.path().join("pgbouncer.ini");
        let first = first.map(|sql| format!(" connect_query='{sql}'")).unwrap_or_default();
        let settings = format!(
            "[databases]\n* = host={host} port={port} user=postgres{first}\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {own_port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = transaction\ndefault_pool_size = {server_connections}\nmax_client_conn = 500\n\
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

    /// Returns the URL of the database `postgres` through PgBouncer.
    pub fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }
}
