//! A PostgreSQL server.

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use crate::host::Host;
use crate::programs::find;
use crate::shell::{Folder, Shell, free_port};

/// Returns the URL of a server that all tests of this process share: the one in `INBOX_TEST_POSTGRES_URL`, or a private
/// one. Create a schema with a [unique name](crate::unique_name) for each test.
///
/// # Panics
///
/// Panics if PostgreSQL is not installed or does not start.
pub fn postgres_url() -> String {
    static SHARED: OnceLock<Postgres> = OnceLock::new();
    crate::url_from("INBOX_TEST_POSTGRES_URL").unwrap_or_else(|| SHARED.get_or_init(Postgres::start).url())
}

/// How to stop a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// Closes all connections, and shuts down cleanly.
    Fast,
    /// Stops like a crash. The next start recovers from the write-ahead log.
    Immediate,
}

/// A private PostgreSQL server with the role and database `postgres`, without a password.
#[derive(Debug)]
pub struct Postgres {
    shell: Shell,
    port: u16,
}

impl Postgres {
    /// Starts a server.
    ///
    /// # Panics
    ///
    /// Panics if PostgreSQL is not installed or does not start within five minutes.
    pub fn start() -> Self {
        Self::create_in(Folder::new())
    }

    pub(crate) fn create_in(folder: Folder) -> Self {
        let mut initdb = folder.command(find("initdb", "postgresql"));
        initdb.args(["--pgdata=data", "--no-sync", "--auth=trust", "--username=postgres"]);
        run(initdb.args(["--encoding=UTF8", "--no-locale"]));
        Self::start_in(folder)
    }

    /// Starts a standby of this server.
    pub(crate) fn start_standby(&self, host: Host) -> Self {
        let folder = Folder::on(host);
        let mut copy = folder.command(find("pg_basebackup", "postgresql"));
        copy.args([
            "--pgdata=data",
            "--no-sync",
            "--checkpoint=fast",
            "--write-recovery-conf",
        ]);
        // The slot keeps the write-ahead log while the standby is stopped.
        run(copy.args(["--create-slot", "--slot=standby", "--dbname", &self.url()]));
        Self::start_in(folder)
    }

    fn start_in(folder: Folder) -> Self {
        let data = folder.path().join("data");
        let port = free_port();
        let port_text = port.to_string();
        let program = find("postgres", "postgresql");
        let socket_folder = folder.path().to_owned();
        let arguments: [&OsStr; 11] = [
            program.as_os_str(),
            "-D".as_ref(),
            data.as_os_str(),
            "-p".as_ref(),
            port_text.as_ref(),
            "-k".as_ref(),
            socket_folder.as_os_str(),
            "-c".as_ref(),
            "listen_addresses=127.0.0.1".as_ref(),
            // Allow more connections, because concurrent tests share the server.
            "-c".as_ref(),
            "max_connections=200".as_ref(),
        ];
        let mut server = Self {
            shell: folder.into_shell(&arguments, "QUIT"),
            port,
        };
        server.start_again();
        server
    }

    /// Starts a [stopped](Self::stop) server again, with the same data and port.
    ///
    /// # Panics
    ///
    /// Panics if it does not start within five minutes.
    pub fn start_again(&mut self) {
        self.shell.send("start");
        let program = find("pg_isready", "postgresql");
        self.shell.wait_until("PostgreSQL", || is_ready(&program, self.port));
    }

    /// Stops the server, and waits until it has exited.
    ///
    /// # Panics
    ///
    /// Panics if the shell that runs the server has exited.
    pub fn stop(&mut self, how: Stop) {
        self.shell.send(match how {
            Stop::Fast => "INT",
            Stop::Immediate => "QUIT",
        });
    }

    /// Returns the id of the process that is the ancestor of all the server's processes.
    pub fn parent_id(&self) -> u32 {
        self.shell.id()
    }

    /// Returns the server's URL for TCP connections.
    pub fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }

    /// Returns the folder that contains the server's Unix socket.
    pub fn socket_folder(&self) -> &Path {
        self.shell.folder()
    }

    /// Returns the server's port, which is the same for TCP and the Unix socket.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the server's log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.shell.folder().join("log")).unwrap_or_default()
    }

    pub(crate) fn data_folder(&self) -> PathBuf {
        self.shell.folder().join("data")
    }

    /// Promotes a standby to primary. We avoid `pg_promote()`, because that query's snapshot can conflict with the
    /// recovery that it waits for.
    pub(crate) fn promote(&self) {
        let data = self.data_folder();
        let owner = data
            .metadata()
            .unwrap_or_else(|error| panic!("{}: {error}", data.display()));
        let mut pg_ctl = Command::new(find("pg_ctl", "postgresql"));
        pg_ctl.uid(owner.uid()).gid(owner.gid()).current_dir(&data);
        run(pg_ctl.args(["promote", "--pgdata=.", "--wait", "--timeout=300"]));
    }

    /// Cancels the wait of every commit that is waiting for a standby, so that those commits succeed. Returns their
    /// number.
    pub fn cancel_waiting_commits(&self) -> usize {
        let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        self.query(cancel).lines().count()
    }

    /// Runs a statement, and returns one line per row.
    pub(crate) fn query(&self, sql: &str) -> String {
        let mut psql = Command::new(find("psql", "postgresql"));
        run(psql.args([
            "--no-psqlrc",
            "--no-align",
            "--tuples-only",
            "--command",
            sql,
            &self.url(),
        ]))
    }

    /// Waits until a query returns true.
    pub(crate) fn wait_until(&self, what: &str, sql: &str) {
        self.shell.wait_until(what, || self.query(sql) == "t");
    }
}

/// Runs a program that must succeed, and returns its output.
pub(crate) fn run(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output();
    let output = output.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Returns whether a server or PgBouncer on this port accepts connections.
pub(crate) fn is_ready(pg_isready: &PathBuf, port: u16) -> bool {
    Command::new(pg_isready)
        .args([
            "-q",
            "-h",
            "127.0.0.1",
            "-U",
            "postgres",
            "-d",
            "postgres",
            "-p",
            &port.to_string(),
        ])
        .status()
        .is_ok_and(|status| status.success())
}
