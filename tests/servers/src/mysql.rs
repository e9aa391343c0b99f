//! A MariaDB or MySQL server.

use std::ffi::OsStr;
use std::io::Read;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, UNIX_EPOCH};

use crate::Stop;
use crate::programs::{asked_for, find};
use crate::shell::{Folder, Shell, free_port};

/// Enables a durable binary log, which production servers use for backups and replicas. These options are MySQL's
/// defaults. MariaDB needs both, because `check` reports a binary log that a crash can truncate.
const BINARY_LOG: &str = "log-bin = binlog\nsync_binlog = 1";

/// Returns the URL of a server that all tests of this process share: the one in `INBOX_TEST_MYSQL_URL`, or a private
/// one. The server must write a binary log. Create a database with a [unique name](crate::unique_name) for each test.
///
/// # Panics
///
/// Panics if MariaDB is not installed or does not start.
pub fn mysql_url() -> String {
    static SHARED: OnceLock<MySql> = OnceLock::new();
    crate::url_from("INBOX_TEST_MYSQL_URL").unwrap_or_else(|| SHARED.get_or_init(MySql::start).url())
}

/// A private server with the user `root`, without a password, and the empty database `test`. This is MySQL if the
/// folder `INBOX_TEST_PROGRAMS` contains `mysqld`, and otherwise MariaDB. It writes a binary log, and accepts more
/// connections than by default. All other settings have their default values.
#[derive(Debug)]
pub struct MySql {
    shell: Shell,
    port: u16,
}

impl MySql {
    /// Starts a server.
    ///
    /// # Panics
    ///
    /// Panics if MariaDB is not installed or does not start within five minutes.
    pub fn start() -> Self {
        Self::start_with("")
    }

    /// Starts a server with more options, one per line, as in `my.cnf`.
    ///
    /// # Panics
    ///
    /// Panics if MariaDB is not installed or does not start within five minutes.
    pub fn start_with(options: &str) -> Self {
        Self::start_with_only(&format!("{BINARY_LOG}\n{options}"))
    }

    /// Starts a server without a binary log. On MariaDB, the store then uses XA transactions.
    ///
    /// # Panics
    ///
    /// Panics if MariaDB is not installed or does not start within five minutes.
    pub fn start_without_binary_log() -> Self {
        Self::start_with_only("skip-log-bin")
    }

    fn start_with_only(options: &str) -> Self {
        let mysql = asked_for()
            .map(|folder| folder.join("mysqld"))
            .filter(|program| program.is_file());
        let mut server = Self::create(mysql);
        let statements = server.folder().join("start.sql");
        write(
            &statements,
            "SET sql_log_bin = 0;\nCREATE DATABASE IF NOT EXISTS test;\n",
        );
        server.configure(&format!("init-file = {}\n{options}", statements.display()));
        server.start_again();
        server
    }

    /// Creates a server without configuring or starting it. `mysql` is the path of MySQL's `mysqld`, or `None` for
    /// MariaDB.
    pub(crate) fn create(mysql: Option<PathBuf>) -> Self {
        let folder = Folder::new();
        let is_mysql = mysql.is_some();
        let server = mysql.unwrap_or_else(|| find("mariadbd", "mariadb-server-core"));
        run(folder
            .command("cp")
            .arg("-R")
            .args([system_tables(&server, is_mysql), folder.path().join("data")]));
        // MySQL stores its server UUID in this file, and a replica's UUID must differ from its primary's.
        let _ = std::fs::remove_file(folder.path().join("data/auto.cnf"));
        let (path, port) = (folder.path().display(), free_port());
        let mut arguments = vec![
            "env".to_owned(),
            // Galera searches the `PATH` for our state transfer script, which is in the server's folder.
            format!("PATH={path}:/usr/bin:/bin"),
            server.display().to_string(),
            format!("--defaults-file={path}/my.cnf"),
            format!("--datadir={path}/data"),
            format!("--socket={path}/socket"),
            format!("--pid-file={path}/pid"),
            format!("--tmpdir={path}"),
            format!("--port={port}"),
            "--bind-address=127.0.0.1".to_owned(),
        ];
        if is_mysql {
            arguments.extend(["--mysqlx=0", "--secure-file-priv="].map(String::from));
        }
        let arguments: Vec<&OsStr> = arguments.iter().map(AsRef::as_ref).collect();
        Self {
            shell: folder.into_shell(&arguments, "KILL"),
            port,
        }
    }

    /// Sets the options for the next start.
    pub(crate) fn configure(&self, options: &str) {
        let file = format!("[mysqld]\nmax-connections = 500\n{options}\n");
        write(&self.folder().join("my.cnf"), &file);
    }

    /// Waits until MariaDB's client can run `sql`, and its output ends with `expected`.
    pub(crate) fn wait_for_output(&self, sql: &str, expected: &str) {
        let mut client = Command::new(find("mariadb", "mariadb-client-core"));
        client.args(["--no-defaults", "--user=root", "--connect-timeout=5", "--execute", sql]);
        client.arg("--socket").arg(self.socket());
        self.shell.wait_until("the server", || {
            let output = client.output();
            output.is_ok_and(|output| {
                output.status.success() && output.stdout.trim_ascii_end().ends_with(expected.as_bytes())
            })
        });
    }

    pub(crate) fn folder(&self) -> &Path {
        self.shell.folder()
    }

    /// Starts a [stopped](Self::stop) server again, with the same data and port.
    ///
    /// # Panics
    ///
    /// Panics if it does not start within five minutes.
    pub fn start_again(&mut self) {
        self.shell.send("start");
        self.shell
            .wait_until("the server", || is_ready(self.port).unwrap_or(false));
    }

    /// Stops the server, and waits until it has exited.
    ///
    /// # Panics
    ///
    /// Panics if the shell that runs the server has exited.
    pub fn stop(&mut self, how: Stop) {
        self.shell.send(match how {
            Stop::Fast => "TERM",
            Stop::Immediate => "KILL",
        });
    }

    /// Returns the id of the process that is the ancestor of all the server's processes.
    pub fn parent_id(&self) -> u32 {
        self.shell.id()
    }

    /// Returns the server's URL for TCP connections.
    pub fn url(&self) -> String {
        format!("mysql://root@127.0.0.1:{}/test", self.port)
    }

    /// Returns the server's port on `127.0.0.1`.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the path of the server's Unix socket.
    pub fn socket(&self) -> PathBuf {
        self.shell.folder().join("socket")
    }
}

/// Returns whether the server sends its handshake packet.
fn is_ready(port: u16) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut greeting = [0; 5];
    stream.read_exact(&mut greeting)?;
    Ok(greeting[4] == 10) // the version of the protocol
}

/// Returns a folder with the system tables, from which new servers are copied. Creating the tables takes several
/// seconds, so the folder is kept until the server's binary changes.
fn system_tables(server: &Path, is_mysql: bool) -> PathBuf {
    let folder = Folder::new();
    let owner = std::fs::metadata(folder.path())
        .map(|folder| folder.uid())
        .unwrap_or_default();
    let changed = std::fs::metadata(server).and_then(|program| program.modified());
    let changed = changed
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok())
        .unwrap_or_default();
    let name = if is_mysql { "mysql" } else { "mariadb" };
    let kept = format!("inbox-test-{name}-{owner}-{}", changed.as_secs());
    let kept = std::env::temp_dir().join(kept);
    if !kept.exists() {
        let data = folder.path().join("data");
        let mut install = if is_mysql {
            folder.command(server)
        } else {
            // `mariadb-install-db` needs this program, so fail early if it is missing.
            find("my_print_defaults", "mariadb-client-core");
            folder.command(find("mariadb-install-db", "mariadb-server-core"))
        };
        install
            .arg("--no-defaults")
            .arg(format!("--datadir={}", data.display()));
        install.args(if is_mysql {
            ["--initialize-insecure", "--secure-file-priv="]
        } else {
            ["--auth-root-authentication-method=normal", "--skip-test-db"]
        });
        run(&mut install);
        // The rename fails if another process created the folder first. We then use that folder.
        let _ = std::fs::rename(data, &kept);
    }
    kept
}

fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

fn write(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
}
