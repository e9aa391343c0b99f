//! A shell that runs a server, and stops it when the test process ends.

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::host::Host;
use crate::programs::User;

/// If the server's folder contains a library with this name, [`SCRIPT`] loads it into the server with `LD_PRELOAD`.
pub(crate) const PRELOADED: &str = "preloaded.so";

/// Reads commands from standard input: `start`, or the name of a signal that stops the server. When standard input
/// closes, which happens even if the test process is killed, the script stops the server and removes the folder.
/// Arguments: the folder, the signal for this last stop, and the server's command line.
const SCRIPT: &str = r#"
folder=$1; last=$2; shift 2; pid=
exec 2>>"$folder/log"
stop() { if [ -n "$pid" ]; then kill -s "$1" "$pid" 2>/dev/null; wait "$pid"; pid=; fi; }
start() {
    cd "$folder" # A disk may have been mounted there.
    if [ -f preloaded.so ]; then export LD_PRELOAD="$folder/preloaded.so"; fi
    exec "$@"
}
while read -r command; do
    case $command in
        start) start "$@" >>"$folder/log" 2>&1 & pid=$! ;;
        *) stop "$command" ;;
    esac
    echo done
done
stop "$last"
cd / && rm -rf "$folder"
"#;

/// A server's folder and the shell that runs the server in it.
#[derive(Debug)]
pub(crate) struct Shell {
    folder: PathBuf,
    child: Child,
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
}

/// A temporary folder that belongs to the server's user.
#[derive(Debug)]
pub(crate) struct Folder {
    own: TempDir,
    user: Option<User>,
}

impl Folder {
    pub(crate) fn new() -> Self {
        let folder = Self::of_this_user().own;
        let user = User::unprivileged(folder.path());
        if let Some(user) = user {
            std::os::unix::fs::chown(folder.path(), Some(user.uid), Some(user.gid))
                .unwrap_or_else(|error| panic!("{}: {error}", folder.path().display()));
        }
        Self { own: folder, user }
    }

    /// Creates the folder for a cluster node that runs on `host`. The host is ignored unless the tests run as root,
    /// because only root can change the server's group id.
    pub(crate) fn on(host: Host) -> Self {
        let mut folder = Self::new();
        if let Some(user) = &mut folder.user {
            user.gid = host.group_id();
        }
        folder
    }

    /// Creates a folder whose server runs as the current user. Use this if the program may be in that user's home
    /// folder, as Python often is.
    pub(crate) fn of_this_user() -> Self {
        let own = tempfile::Builder::new()
            .prefix("inbox-test-")
            .tempdir()
            .unwrap_or_else(|error| panic!("cannot create a temporary folder: {error}"));
        Self { own, user: None }
    }

    pub(crate) fn path(&self) -> &Path {
        self.own.path()
    }

    /// Returns the path, and leaves it to the caller to delete the folder.
    pub(crate) fn keep(self) -> PathBuf {
        self.own.keep()
    }

    /// Returns whether the tests run as root, and the server as another user.
    pub(crate) const fn has_other_user(&self) -> bool {
        self.user.is_some()
    }

    /// Returns a command that runs in the folder, as the server's user.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.path());
        if let Some(user) = self.user {
            command.uid(user.uid).gid(user.gid);
        }
        command
    }

    /// Starts a shell in this folder that can run the `server` command line. When the shell exits, it stops the server
    /// with the `last` signal.
    pub(crate) fn into_shell(self, server: &[&OsStr], last: &str) -> Shell {
        let mut child = self
            .command("/bin/sh")
            // Use a separate process group, so that Ctrl-C in the terminal does not kill the shell before it removes
            // the folder.
            .process_group(0)
            .args(["-c", SCRIPT, "sh"])
            .arg(self.path())
            .arg(last)
            .args(server)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("/bin/sh: {error}"));
        let (Some(stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            unreachable!("both are pipes")
        };
        Shell {
            folder: self.keep(),
            child,
            stdin: Some(stdin),
            stdout: BufReader::new(stdout),
        }
    }
}

impl Shell {
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a command to the shell: `start`, or the name of a signal that stops the server. Waits until the shell has
    /// run it.
    pub(crate) fn send(&mut self, command: &str) {
        let stdin = self
            .stdin
            .as_mut()
            .unwrap_or_else(|| unreachable!("only `drop` closes it"));
        writeln!(stdin, "{command}").unwrap_or_else(|error| panic!("the shell of a test server has ended: {error}"));
        let mut reply = String::new();
        self.stdout
            .read_line(&mut reply)
            .unwrap_or_else(|error| panic!("the shell of a test server has ended: {error}"));
    }

    /// Waits until `ready` returns true. After five minutes, panics with the server's log.
    pub(crate) fn wait_until(&self, what: &str, mut ready: impl FnMut() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(300);
        while !ready() {
            assert!(
                Instant::now() < deadline,
                "{what} did not start within five minutes; its log:\n{}",
                fs::read_to_string(self.folder.join("log")).unwrap_or_default()
            );
            thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        drop(self.stdin.take());
        let _ = self.child.wait();
    }
}

/// Returns a free port, and never returns the same port twice in one process. The port is below the kernel's ephemeral
/// range, so that it is still free when a server restarts.
///
/// # Panics
///
/// Panics if there is no free port.
pub fn free_port() -> u16 {
    static RESERVED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        if let Some(port) = reserved.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()) {
            return port;
        }
        *reserved = reserve_ports();
    }
}

/// Reserves a block of TCP ports, so that other test processes do not use them. A bound UDP socket with the block's
/// first port number serves as the lock.
fn reserve_ports() -> Range<u16> {
    const SIZE: u16 = 25;
    let blocks = (15_000..30_000).step_by(SIZE.into());
    // Start at a different block in each process. The servers of a process that has just exited may still be starting
    // or stopping on its ports.
    let skipped = std::process::id() as usize % blocks.len();
    for first in blocks.clone().skip(skipped).chain(blocks) {
        if let Ok(socket) = UdpSocket::bind(("127.0.0.1", first)) {
            std::mem::forget(socket);
            return first..first + SIZE;
        }
    }
    panic!("no free port")
}
