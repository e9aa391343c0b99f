//! AWS emulators: ElasticMQ for SQS, and moto for SNS.

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpStream;
use std::sync::OnceLock;

use crate::programs::find;
use crate::shell::{Folder, Shell, free_port};

/// ElasticMQ logs this line once it accepts requests. It restores its queues later, so the line does not mean that it
/// is ready.
const LISTENS: &str = "Started SQS rest server";

/// Stores messages in H2, and writes each commit immediately. By default, H2 waits up to half a second, so a kill could
/// lose messages.
const STORAGE: &str = r#"messages-storage { enabled = true, uri = "jdbc:h2:./messages;WRITE_DELAY=0" }"#;

/// Returns the environment variables that point an AWS SDK at the emulator on `port`, and keep it from using real
/// credentials. Clear the process's other variables first.
pub fn aws_environment(port: u16) -> [(&'static str, String); 7] {
    [
        ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{port}")),
        ("AWS_REGION", "us-east-1".into()),
        ("AWS_ACCESS_KEY_ID", "made-up".into()),
        ("AWS_SECRET_ACCESS_KEY", "made-up".into()),
        ("AWS_EC2_METADATA_DISABLED", "true".into()),
        ("AWS_CONFIG_FILE", "/dev/null".into()),
        ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null".into()),
    ]
}

/// A private ElasticMQ on a loopback port. The folder that `scripts/program elasticmq` prints must be on the `PATH`.
#[derive(Debug)]
pub struct ElasticMq {
    shell: Shell,
    port: u16,
}

impl ElasticMq {
    /// Returns a server that all tests of this process share. Use [unique names](crate::unique_name) for queues.
    pub fn shared() -> &'static Self {
        static SHARED: OnceLock<ElasticMq> = OnceLock::new();
        SHARED.get_or_init(Self::start)
    }

    /// Starts a server that keeps its messages in memory.
    pub fn start() -> Self {
        Self::launch("")
    }

    /// Starts a server whose messages survive a [kill](Self::kill). FIFO queues lose their message order in the
    /// restart.
    pub fn durable() -> Self {
        Self::launch(STORAGE)
    }

    fn launch(storage: &str) -> Self {
        let (folder, port) = (Folder::new(), free_port());
        let settings = format!(
            r#"include classpath("application.conf")
            node-address {{ host = "127.0.0.1", port = {port} }}
            rest-sqs {{ bind-hostname = "127.0.0.1", bind-port = {port}, sqs-limits = strict }}
            rest-stats.enabled = false
            {storage}"#
        );
        let file = folder.path().join("elasticmq.conf");
        fs::write(&file, settings).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let advice = "default-jdk-headless maven; PATH=$PATH:$(scripts/program elasticmq)";
        let shell = folder.into_shell(&[find("elasticmq", advice).as_os_str(), file.as_os_str()], "KILL");
        let mut server = Self { shell, port };
        server.start_again();
        server
    }

    /// Returns the port on `127.0.0.1`.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the URL that a queue with this name has, or will have.
    pub fn queue_url(&self, name: &str) -> String {
        format!("http://127.0.0.1:{}/000000000000/{name}", self.port)
    }

    /// Kills the server with `SIGKILL`.
    pub fn kill(&mut self) {
        self.shell.send("KILL");
    }

    /// Restarts the killed server, and waits until it has restored its queues.
    pub fn start_again(&mut self) {
        let earlier = self.log();
        self.shell.send("start");
        self.shell.wait_until("ElasticMQ", || {
            let log = self.log();
            let log = log.get(earlier.len()..).unwrap_or_default();
            log.contains(LISTENS) && queues(log).is_superset(&queues(&earlier))
        });
    }

    /// Returns the server's log.
    pub fn log(&self) -> String {
        fs::read_to_string(self.shell.folder().join("log")).unwrap_or_default()
    }
}

/// Returns the queues that a log shows as created or restored.
fn queues(log: &str) -> BTreeSet<&str> {
    let rests = log.split("Creating queue CreateQueueData(").skip(1);
    rests.filter_map(|rest| rest.split(',').next()).collect()
}

/// A private moto on a loopback port. The folder that `scripts/program moto` prints must be on the `PATH`.
///
/// Moto's topics deliver to moto's own queues. Those queues do not keep the order of FIFO groups, so use [`ElasticMq`]
/// to test SQS.
#[derive(Debug)]
pub struct Moto {
    _shell: Shell,
    port: u16,
}

impl Moto {
    /// Returns a server that all tests of this process share. Use [unique names](crate::unique_name).
    pub fn shared() -> &'static Self {
        static SHARED: OnceLock<Moto> = OnceLock::new();
        SHARED.get_or_init(|| {
            let program = find("moto-sns", "python3-pip; PATH=$PATH:$(scripts/program moto)");
            let port = free_port();
            let mut shell =
                Folder::of_this_user().into_shell(&[program.as_os_str(), port.to_string().as_ref()], "KILL");
            shell.send("start");
            shell.wait_until("moto", || TcpStream::connect(("127.0.0.1", port)).is_ok());
            Self { _shell: shell, port }
        })
    }

    /// Returns the port on `127.0.0.1`.
    pub const fn port(&self) -> u16 {
        self.port
    }
}
