//! A RabbitMQ node.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use crate::programs::find;
use crate::shell::{Folder, Shell, free_port};

/// Erlang listens only on the loopback interface, and its idle threads sleep instead of spinning.
const ERLANG_FLAGS: &str = "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1} \
                            +S 2:2 +sbwt none +sbwtdcpu none +sbwtdio none";

/// Returns the URL of a server that all tests of this process share: the one in `INBOX_TEST_RABBITMQ_URL`, or a private
/// one. Use [unique names](crate::unique_name) for queues.
///
/// # Panics
///
/// Panics if RabbitMQ is not installed or does not start.
pub fn rabbitmq_url() -> String {
    static SHARED: OnceLock<RabbitMq> = OnceLock::new();
    crate::url_from("INBOX_TEST_RABBITMQ_URL").unwrap_or_else(|| SHARED.get_or_init(RabbitMq::start).url())
}

/// A private RabbitMQ node on a loopback port, without plugins.
#[derive(Debug)]
pub struct RabbitMq {
    shell: Shell,
    _epmd: Arc<Epmd>,
    environment: Vec<String>,
    port: u16,
}

/// Erlang's name server, through which nodes find each other. We start it ourselves, because an `epmd` that a node
/// starts would outlive the test.
#[derive(Debug)]
pub(crate) struct Epmd {
    _shell: Shell,
    port: u16,
}

impl RabbitMq {
    /// Starts a server with the user `guest`.
    ///
    /// # Panics
    ///
    /// Panics if RabbitMQ is not installed or does not start within seven minutes.
    pub fn start() -> Self {
        Self::start_with("")
    }

    /// Starts a server with additional settings, in the syntax of `rabbitmq.conf`.
    ///
    /// # Panics
    ///
    /// Panics if RabbitMQ is not installed or does not start within seven minutes.
    pub fn start_with(settings: &str) -> Self {
        Self::start_in(|_| settings.into())
    }

    /// Like [`start_with`](Self::start_with), but `prepare` can put files into the server's folder. `prepare` returns
    /// the settings.
    ///
    /// # Panics
    ///
    /// Panics if RabbitMQ is not installed or does not start within seven minutes.
    pub fn start_in(prepare: impl FnOnce(&Path) -> String) -> Self {
        Self::start_node("test@localhost", Epmd::start(), prepare)
    }

    pub(crate) fn start_node(name: &str, epmd: Arc<Epmd>, prepare: impl FnOnce(&Path) -> String) -> Self {
        let (folder, port) = (Folder::new(), free_port());
        let settings = format!("listeners.tcp.1 = 127.0.0.1:{port}\n{}\n", prepare(folder.path()));
        // The node checks for overdue acks on each channel tick. Tick every second instead of once a minute.
        let advanced = "[{rabbit, [{channel_tick_interval, 1000}]}].";
        for (name, text) in [
            ("rabbitmq.conf", &*settings),
            ("advanced.config", advanced),
            ("plugins", "[]."),
        ] {
            fs::write(folder.path().join(name), text).unwrap_or_else(|error| panic!("{name}: {error}"));
        }
        let (environment, program) = (environment(name, folder.path(), epmd.port), program("rabbitmq-server"));
        let mut command = vec![OsStr::new("env")];
        command.extend(environment.iter().map(OsStr::new));
        command.push(program.as_os_str());
        let mut server = Self {
            shell: folder.into_shell(&command, "KILL"),
            _epmd: epmd,
            environment,
            port,
        };
        server.start_again();
        server
    }

    /// Starts a [killed](Self::kill) server again, with the same data and port.
    ///
    /// # Panics
    ///
    /// Panics if it does not start within seven minutes.
    pub fn start_again(&mut self) {
        self.shell.send("start");
        // Startup takes several seconds of CPU time, so on a busy machine RabbitMQ needs a longer timeout than other
        // servers.
        let deadline = Instant::now() + Duration::from_secs(420);
        while greet(self.port).is_err() {
            let log = self.log();
            let is_starting = Instant::now() < deadline && !log.contains("BOOT FAILED");
            assert!(is_starting, "RabbitMQ did not start; its log:\n{log}");
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// Kills the server (SIGKILL), and waits until it has exited.
    ///
    /// # Panics
    ///
    /// Panics if the shell that runs the server has exited.
    pub fn kill(&mut self) {
        self.shell.send("KILL");
    }

    /// Runs `rabbitmqctl` for this node, and returns its output. Each call takes about a second of CPU time.
    ///
    /// # Panics
    ///
    /// Panics if the command fails.
    pub fn ctl(&self, arguments: &[&str]) -> String {
        let output = Command::new("env")
            .args(&self.environment)
            // The default is a range of eleven ports, which parallel tests would use up.
            .arg(format!("RABBITMQ_CTL_DIST_PORT_MIN={}", free_port()))
            .arg(program("rabbitmqctl"))
            .arg("--quiet")
            .args(arguments)
            .current_dir(self.folder())
            .output()
            .unwrap_or_else(|error| panic!("rabbitmqctl: {error}"));
        let [text, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        assert!(output.status.success(), "rabbitmqctl {arguments:?}: {text}{errors}");
        text.into_owned()
    }

    /// Returns the server's URL.
    pub fn url(&self) -> String {
        Self::url_at(self.port)
    }

    /// Returns the URL of a server behind this loopback port, such as that of a [proxy](crate::Proxy).
    pub fn url_at(port: u16) -> String {
        format!("amqp://guest:guest@127.0.0.1:{port}/%2f")
    }

    /// Returns the server's port.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the folder that contains the server's log and data.
    pub fn folder(&self) -> &Path {
        self.shell.folder()
    }

    /// Returns the server's log.
    pub fn log(&self) -> String {
        fs::read_to_string(self.shell.folder().join("log")).unwrap_or_default()
    }
}

impl Epmd {
    pub(crate) fn start() -> Arc<Self> {
        let (program, port) = (find("epmd", "rabbitmq-server"), free_port());
        let number = port.to_string();
        let mut command = vec![program.as_os_str()];
        command.extend(["-address", "127.0.0.1", "-port", &number].map(OsStr::new));
        let mut shell = Folder::new().into_shell(&command, "KILL");
        shell.send("start");
        shell.wait_until("epmd", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Arc::new(Self { _shell: shell, port })
    }
}

/// Returns one of RabbitMQ's programs, from the same installation as the server.
fn program(name: &str) -> PathBuf {
    let found = find("rabbitmq-server", "rabbitmq-server").with_file_name("");
    // Debian's programs in `sbin` are wrappers that only run the system's own node.
    let wrapped = found.join("../lib/rabbitmq/bin").join(name);
    if wrapped.is_file() { wrapped } else { found.join(name) }
}

fn environment(name: &str, folder: &Path, epmd_port: u16) -> Vec<String> {
    let folder = folder.display();
    let erlang = find("erl", "rabbitmq-server").with_file_name("");
    vec![
        format!("PATH={}:/usr/bin:/bin", erlang.display()),
        format!("HOME={folder}"),
        format!("ERL_FLAGS={ERLANG_FLAGS}"),
        format!("ERL_EPMD_PORT={epmd_port}"),
        "ERL_EPMD_ADDRESS=127.0.0.1".into(),
        // This makes the startup script `exec` Erlang, so that our signals reach the node.
        "RABBITMQ_ALLOW_INPUT=1".into(),
        // Keep this flag out of `ERL_FLAGS`. To join a cluster, RabbitMQ 4 starts another Erlang VM and writes to its
        // standard input.
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=-noinput".into(),
        format!("RABBITMQ_NODENAME={name}"),
        "RABBITMQ_LOGS=-".into(),
        format!("RABBITMQ_DIST_PORT={}", free_port()),
        format!("RABBITMQ_MNESIA_BASE={folder}/data"),
        format!("RABBITMQ_LOG_BASE={folder}"),
        format!("RABBITMQ_CONF_ENV_FILE={folder}/rabbitmq-env.conf"),
        format!("RABBITMQ_CONFIG_FILE={folder}/rabbitmq.conf"),
        format!("RABBITMQ_ADVANCED_CONFIG_FILE={folder}/advanced.config"),
        format!("RABBITMQ_ENABLED_PLUGINS_FILE={folder}/plugins"),
    ]
}

/// Starts an AMQP handshake. The node responds only after it has loaded its queues.
fn greet(port: u16) -> io::Result<()> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(b"AMQP\x00\x00\x09\x01")?;
    stream.read_exact(&mut [0])
}
