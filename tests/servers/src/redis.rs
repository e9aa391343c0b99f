//! A Redis server.

use std::ffi::{OsStr, OsString};
use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use crate::programs::find;
use crate::shell::{Folder, Shell, free_port};

/// Returns the URL of a durable server that all tests of this process share: the one in `INBOX_TEST_REDIS_URL`, or a
/// private one. Use [unique](crate::unique_name) key prefixes.
///
/// # Panics
///
/// Panics if Redis is not installed or does not start.
pub fn redis_url() -> String {
    static SHARED: OnceLock<Redis> = OnceLock::new();
    let private = || SHARED.get_or_init(|| Redis::start(&Redis::DURABLE)).url();
    crate::url_from("INBOX_TEST_REDIS_URL").unwrap_or_else(private)
}

/// A private Redis server on a loopback port, without a password.
#[derive(Debug)]
pub struct Redis {
    shell: Shell,
    port: u16,
    /// The port on which the nodes of a cluster talk to each other.
    pub(crate) bus_port: u16,
}

impl Redis {
    /// Settings that keep every acknowledged write.
    pub const DURABLE: [&'static str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];

    /// Starts a server with these additional command-line settings.
    ///
    /// # Panics
    ///
    /// Panics if Redis is not installed or does not start within five minutes.
    pub fn start(settings: &[&str]) -> Self {
        Self::start_program("redis-server", settings)
    }

    /// Starts a Valkey server with these additional command-line settings.
    ///
    /// # Panics
    ///
    /// Panics if Valkey is not installed or does not start within five minutes.
    pub fn start_valkey(settings: &[&str]) -> Self {
        Self::start_program("valkey-server", settings)
    }

    pub(crate) fn start_program(program: &str, settings: &[&str]) -> Self {
        Self::start_with_file(Folder::new(), program, "", settings)
    }

    /// Starts a server with a configuration file, in which it remembers its role across restarts.
    pub(crate) fn start_with_file(folder: Folder, program: &str, configuration: &str, settings: &[&str]) -> Self {
        let file = folder.path().join("redis.conf");
        // Make the file writable for everyone, because the server rewrites it and may run as another user.
        fs::write(&file, configuration)
            .and_then(|()| fs::set_permissions(&file, Permissions::from_mode(0o666)))
            .unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let (port, bus_port) = (free_port(), free_port());
        let mut server: Vec<OsString> = vec![find(program, program).into(), file.into()];
        server.extend(["--port", &port.to_string(), "--bind", "127.0.0.1"].map(OsString::from));
        // The default cluster bus port is the client port plus 10,000, which another program may be using. Only cluster
        // nodes listen on it.
        server.extend(["--cluster-port", &bus_port.to_string()].map(OsString::from));
        // Start a replica's full sync immediately, to speed up tests.
        server.extend(["--repl-diskless-sync-delay", "0"].map(OsString::from));
        server.extend(["--dir".into(), folder.path().into()]);
        server.extend(settings.iter().map(OsString::from));
        let server: Vec<&OsStr> = server.iter().map(AsRef::as_ref).collect();
        let mut redis = Self {
            shell: folder.into_shell(&server, "KILL"),
            port,
            bus_port,
        };
        redis.start_again();
        redis
    }

    /// Runs a command whose words are separated by spaces. Returns the reply, with one value per line, or an empty
    /// string if the server is not running.
    ///
    /// # Panics
    ///
    /// Panics if `redis-cli` is not installed.
    pub fn run(&self, command: &str) -> String {
        self.run_words(command.split(' '))
    }

    pub(crate) fn run_words<'a>(&self, words: impl IntoIterator<Item = &'a str>) -> String {
        let output = Command::new(find("redis-cli", "redis-tools"))
            .args(["-h", "127.0.0.1", "-p", &self.port.to_string(), "--raw"])
            .args(words)
            .output()
            .unwrap_or_else(|error| panic!("redis-cli: {error}"));
        String::from_utf8_lossy(&output.stdout).trim().into()
    }

    /// Adds a line to the configuration file, which the server reads at its next start.
    ///
    /// # Panics
    ///
    /// Panics if the file cannot be written.
    pub fn add_to_configuration(&self, line: &str) {
        let file = self.folder().join("redis.conf");
        fs::read_to_string(&file)
            .and_then(|lines| fs::write(&file, format!("{lines}{line}\n")))
            .unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    }

    pub(crate) fn folder(&self) -> &Path {
        self.shell.folder()
    }

    /// Repairs the append-only files with `redis-check-aof`. After a power cut, such a file can end in zeros where a
    /// write was not synced, and Redis then refuses to start.
    pub(crate) fn repair_log(&self) {
        const REPAIR: &str = r#"for file in appendonlydir/*.incr.aof; do
            if [ -s "$file" ]; then echo y | "$0" --fix "$file"; fi
        done"#;
        let mut shell = Command::new("/bin/sh");
        shell.current_dir(self.folder()).args(["-ec", REPAIR]);
        crate::postgres::run(shell.arg(find("redis-check-aof", "redis-tools")));
    }

    pub(crate) fn is_primary(&self) -> bool {
        self.run("ROLE").starts_with("master")
    }

    /// Returns whether this server is a replica that has received the data of `primary`.
    pub(crate) fn follows(&self, primary: &Self) -> bool {
        let role = format!("slave\n127.0.0.1\n{}\nconnected", primary.port);
        self.run("ROLE").starts_with(&role) && primary.run("INFO replication").contains("state=online")
    }

    /// Waits until `is_done` returns true. After five minutes, panics with the server's log.
    pub(crate) fn wait_until(&self, what: &str, mut is_done: impl FnMut() -> bool) {
        self.shell.wait_until(what, || {
            let is_done = is_done();
            if !is_done {
                // Each poll spawns processes, so poll less often.
                thread::sleep(Duration::from_millis(90));
            }
            is_done
        });
    }

    /// Starts a [killed](Self::kill) server again, with the same data and port.
    ///
    /// # Panics
    ///
    /// Panics if it does not start within five minutes.
    pub fn start_again(&mut self) {
        self.shell.send("start");
        self.shell.wait_until("Redis", || is_ready(self.port).unwrap_or(false));
    }

    /// Kills the server (SIGKILL), and waits until it has exited.
    ///
    /// # Panics
    ///
    /// Panics if the shell that runs the server has exited.
    pub fn kill(&mut self) {
        self.shell.send("KILL");
    }

    /// Returns the id of the process that is the ancestor of all the server's processes.
    pub fn parent_id(&self) -> u32 {
        self.shell.id()
    }

    /// Returns the server's URL.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/", self.port)
    }

    /// Returns the server's port.
    pub const fn port(&self) -> u16 {
        self.port
    }
}

/// Returns whether the server has loaded its data.
fn is_ready(port: u16) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.write_all(b"PING\r\n")?;
    let mut reply = [0; 7];
    stream.read_exact(&mut reply)?;
    Ok(&reply == b"+PONG\r\n")
}

/// Returns the addresses of servers, separated by commas.
pub(crate) fn addresses(servers: &[Redis]) -> String {
    let addresses = servers.iter().map(|server| format!("127.0.0.1:{}", server.port));
    addresses.collect::<Vec<_>>().join(",")
}
