//! One MongoDB process.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::mongodb_command::{Document, run};
use crate::programs::find;
use crate::shell::{Folder, Shell, free_port};

/// MongoDB's defaults, except that tests can use fail points, and that an idle server does less.
const SETTINGS: &str = "--bind_ip 127.0.0.1 --nounixsocket --quiet \
    --setParameter enableTestCommands=1 --setParameter diagnosticDataCollectionEnabled=false";

/// A script that writes the file for `--keyFile`, which only the server's user may read, and then runs the server with
/// `exec`.
const START: &str = r#"(umask 077; echo onlyfortests >key); exec "$0" "$@""#;

/// A `mongod` or a `mongos`.
#[derive(Debug)]
pub(crate) struct Node {
    shell: Shell,
    port: u16,
}

impl Node {
    /// Starts a `mongod` without waiting for it.
    pub(crate) fn server(arguments: &str) -> Self {
        Self::launch(
            "mongod",
            &format!("--dbpath . --wiredTigerCacheSizeGB 0.25 {arguments}"),
        )
    }

    /// Starts a `mongos` without waiting for it.
    pub(crate) fn router(config_servers: &str) -> Self {
        Self::launch("mongos", &format!("--configdb {config_servers}"))
    }

    fn launch(program: &str, arguments: &str) -> Self {
        let program = find(program, "micromamba; PATH=$PATH:$(scripts/program mongodb)");
        let port = free_port();
        let arguments = format!("--port {port} {SETTINGS} {arguments}");
        let mut server = vec!["/bin/sh".as_ref(), "-ec".as_ref(), START.as_ref(), program.as_os_str()];
        server.extend(arguments.split_whitespace().map(OsStr::new));
        let mut shell = Folder::new().into_shell(&server, "KILL");
        shell.send("start");
        Self { shell, port }
    }

    pub(crate) const fn port(&self) -> u16 {
        self.port
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub(crate) fn parent_id(&self) -> u32 {
        self.shell.id()
    }

    pub(crate) fn folder(&self) -> &Path {
        self.shell.folder()
    }

    pub(crate) fn kill(&mut self) {
        self.shell.send("KILL");
    }

    /// Starts the killed process again, and waits until it responds.
    pub(crate) fn start_again(&mut self) {
        self.shell.send("start");
        self.wait_for_answer();
    }

    pub(crate) fn wait_for_answer(&self) {
        self.insist(&Document::of("ping", 1));
    }

    /// Returns whether the node accepts writes.
    pub(crate) fn is_primary(&self) -> bool {
        self.says("isWritablePrimary")
    }

    pub(crate) fn is_secondary(&self) -> bool {
        self.says("secondary")
    }

    fn says(&self, field: &str) -> bool {
        self.run(Document::of("hello", 1))
            .is_ok_and(|hello| hello.is_true(field))
    }

    /// Sends a command to the `admin` database.
    pub(crate) fn run(&self, command: Document) -> io::Result<Document> {
        run(self.port, "admin", command)
    }

    /// Repeats a command until it succeeds.
    pub(crate) fn insist(&self, command: &Document) {
        self.retry(|| self.run(command.clone()));
    }

    /// Repeats an attempt until it succeeds. After five minutes, panics with its last error and the end of the log.
    pub(crate) fn retry<T>(&self, mut attempt: impl FnMut() -> io::Result<T>) -> T {
        let deadline = Instant::now() + Duration::from_secs(300);
        loop {
            match attempt() {
                Ok(result) => return result,
                Err(error) => assert!(
                    Instant::now() < deadline,
                    "MongoDB has failed for five minutes: {error}; the end of its log:\n{}",
                    self.end_of_log()
                ),
            }
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// Waits until `find` returns something.
    pub(crate) fn wait_for<T>(&self, what: &str, mut find: impl FnMut() -> Option<T>) -> T {
        self.retry(|| find().ok_or_else(|| io::Error::other(format!("still waiting for {what}"))))
    }

    fn end_of_log(&self) -> String {
        let log = std::fs::read_to_string(self.shell.folder().join("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(50)..].join("\n")
    }
}

/// Returns the addresses of nodes, separated by commas.
pub(crate) fn addresses(nodes: &[Node]) -> String {
    nodes.iter().map(Node::address).collect::<Vec<_>>().join(",")
}
