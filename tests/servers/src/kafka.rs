//! Apache Kafka in `KRaft` mode.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, OnceLock, PoisonError};

use crate::kafka_request::{KafkaPermission, Metadata, create_topic, has_coordinator, metadata, serves};
use crate::programs::find;
use crate::proxy::Proxy;
use crate::shell::{Folder, Shell, free_port};

/// A script that formats the storage on the first start, and then runs the server with `exec`.
const START: &str = r#"
[ -d data ] || "$0" kafka.tools.StorageTool format -t aW5ib3gtdGVzdC1rYWZrYQ -c server.properties
exec "$0" kafka.Kafka server.properties
"#;

/// Overrides Kafka's defaults only for speed: few threads, small buffers, and short timeouts for new or dead members
/// and nodes.
const SETTINGS: &str = "
process.roles=broker,controller
controller.listener.names=CONTROLLER
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,PROXIED:PLAINTEXT,SECOND:PLAINTEXT
log.dirs=data
num.network.threads=1
num.io.threads=2
background.threads=2
group.coordinator.threads=1
offsets.topic.num.partitions=1
transaction.state.log.num.partitions=1
log.cleaner.dedupe.buffer.size=2097152
log.cleaner.backoff.ms=500
group.initial.rebalance.delay.ms=0
group.min.session.timeout.ms=500
group.consumer.min.heartbeat.interval.ms=200
group.consumer.heartbeat.interval.ms=200
group.consumer.min.session.timeout.ms=500
group.consumer.session.timeout.ms=6000
broker.heartbeat.interval.ms=500
";

/// Returns a node that all tests of this process share. Use [unique names](crate::unique_name) for topics and groups.
pub fn shared_kafka() -> &'static Kafka {
    static SHARED: OnceLock<Kafka> = OnceLock::new();
    SHARED.get_or_init(Kafka::start)
}

/// A private Kafka cluster on loopback ports. Its nodes are numbered from 0. Topics are created automatically, which is
/// Kafka's default.
///
/// The folder that `scripts/program kafka` prints must be on the `PATH`. Methods that wait panic after five minutes.
#[derive(Debug)]
pub struct Kafka {
    nodes: Vec<Node>,
}

#[derive(Debug)]
struct Node {
    shell: Shell,
    address: String,
    second_address: String,
    proxy: Proxy,
    is_running: bool,
}

impl Kafka {
    /// Starts one node.
    pub fn start() -> Self {
        Self::start_with("")
    }

    /// Starts one node with additional lines in its `server.properties`.
    pub fn start_with(settings: &str) -> Self {
        Self::launch(1, settings)
    }

    /// Starts three nodes. Each has a replica of every topic, and a write needs two of them.
    pub fn cluster() -> Self {
        Self::launch(3, "broker.session.timeout.ms=4000")
    }

    fn launch(size: usize, settings: &str) -> Self {
        let controllers: Vec<String> = (0..size).map(|_| free_address()).collect();
        let voters: Vec<String> = (0..size).map(|id| format!("{id}@{}", controllers[id])).collect();
        let (voters, majority) = (voters.join(","), size / 2 + 1);
        let settings = format!(
            "{SETTINGS}
            controller.quorum.voters={voters}
            default.replication.factor={size}
            offsets.topic.replication.factor={size}
            transaction.state.log.replication.factor={size}
            min.insync.replicas={majority}
            transaction.state.log.min.isr={majority}
            {settings}"
        );
        let nodes = (0..size).map(|id| Node::launch(id, &controllers[id], &settings));
        let cluster = Self { nodes: nodes.collect() };
        cluster.wait_until("Kafka", |metadata| metadata.nodes == size);
        let Node { shell, address, .. } = cluster.any_node();
        shell.wait_until("Kafka's coordinator", || has_coordinator(address).unwrap_or(false));
        cluster
    }

    /// Returns the value for `bootstrap.servers`.
    pub fn address(&self) -> String {
        let addresses: Vec<&str> = self.nodes.iter().map(|node| node.address.as_str()).collect();
        addresses.join(",")
    }

    /// Returns the proxy in front of the `PROXIED` listener. A test can also [set up](Self::start_with) that listener
    /// for TLS or SASL.
    pub fn proxy(&self) -> &Proxy {
        &self.any_node().proxy
    }

    /// Returns the address of the `SECOND` listener, which is like `PROXIED` but has no proxy.
    pub fn second_address(&self) -> &str {
        &self.any_node().second_address
    }

    /// Returns the path of a partition's first log segment.
    pub fn first_segment(&self, topic: &str, partition: i32) -> PathBuf {
        let folder = self.nodes[self.leader(topic, partition)].shell.folder();
        folder.join(format!("data/{topic}-{partition}/{:020}.log", 0))
    }

    /// Grants or revokes a permission, and waits until the change takes effect. The server needs an
    /// `authorizer.class.name`.
    ///
    /// # Panics
    ///
    /// Panics if Kafka does not respond.
    pub fn permit(&self, permission: KafkaPermission<'_>, is_granted: bool) {
        let Node { shell, address, .. } = self.any_node();
        (permission.set(address, is_granted)).unwrap_or_else(|error| panic!("cannot set {permission:?}: {error}"));
        shell.wait_until("a permission", || {
            permission.is_granted(address).ok() == Some(is_granted)
        });
    }

    /// Creates a topic with settings such as `("cleanup.policy", "compact")`, and waits until it is ready.
    ///
    /// # Panics
    ///
    /// Panics if Kafka rejects the request.
    pub fn create_topic(&self, name: &str, partitions: i32, settings: &[(&str, &str)]) {
        create_topic(&self.any_node().address, name, partitions, settings)
            .unwrap_or_else(|error| panic!("cannot create the topic {name}: {error}"));
        // Kafka lists a partition before the partition accepts writes. Wait for that too, because a write that is
        // rejected and retried could be overtaken by a later one.
        for partition in 0..partitions {
            let is_served = || {
                self.nodes
                    .iter()
                    .any(|node| serves(&node.address, name, partition).unwrap_or(false))
            };
            self.any_node().shell.wait_until(name, is_served);
        }
        self.wait_until(name, |metadata| leader(metadata, name, 0).is_some());
    }

    /// Waits until no running node lists the topic.
    pub fn wait_until_deleted(&self, topic: &str) {
        self.wait_until("the deletion of a topic", |metadata| {
            metadata.partitions.iter().all(|one| one.topic != topic.as_bytes())
        });
    }

    /// Waits until a running node leads a partition, and returns the node's number. The leader of partition 0 of
    /// `__consumer_offsets` coordinates all groups.
    pub fn leader(&self, topic: &str, partition: i32) -> usize {
        let mut found = None;
        self.wait_until("a leader", |metadata| {
            found = leader(metadata, topic, partition).filter(|&node| self.nodes[node].is_running);
            found.is_some()
        });
        found.unwrap_or_else(|| unreachable!("it waited for one"))
    }

    /// Kills a node with `SIGKILL`.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].shell.send("KILL");
        self.nodes[node].is_running = false;
    }

    /// Starts the killed node again, and waits until all replicas are in sync.
    pub fn start_again(&mut self, node: usize) {
        self.nodes[node].shell.send("start");
        self.nodes[node].is_running = true;
        self.wait_until("Kafka", |Metadata { nodes, partitions }| {
            *nodes == self.nodes.len() && partitions.iter().all(|one| one.is_in_sync && one.leader.is_some())
        });
    }

    /// Returns the warnings and errors of all nodes, one node after another.
    pub fn log(&self) -> String {
        let read = |node: &Node| fs::read_to_string(node.shell.folder().join("log")).unwrap_or_default();
        self.nodes.iter().map(read).collect()
    }

    /// Returns a command that runs a Java class or source file with Kafka's libraries.
    pub fn java() -> Command {
        Command::new(program())
    }

    fn any_node(&self) -> &Node {
        self.nodes.iter().find(|node| node.is_running).unwrap_or(&self.nodes[0])
    }

    /// Waits until the metadata from each running node satisfies `is_reached`.
    fn wait_until(&self, what: &str, mut is_reached: impl FnMut(&Metadata) -> bool) {
        for Node { shell, address, .. } in self.nodes.iter().filter(|node| node.is_running) {
            shell.wait_until(what, || metadata(address).is_ok_and(|metadata| is_reached(&metadata)));
        }
    }
}

impl Node {
    fn launch(id: usize, controller: &str, settings: &str) -> Self {
        let folder = Folder::new();
        let (address, proxied) = (free_address(), reserve_port());
        let proxy = Proxy::before("127.0.0.1", proxied);
        let second_address = free_address();
        let direct = format!("PLAINTEXT://{address},SECOND://{second_address}");
        let advertised = format!("{direct},PROXIED://127.0.0.1:{}", proxy.port());
        let listeners = format!("{direct},PROXIED://127.0.0.1:{proxied},CONTROLLER://{controller}");
        let file = folder.path().join("server.properties");
        let settings = format!("node.id={id}\nlisteners={listeners}\nadvertised.listeners={advertised}\n{settings}\n");
        fs::write(&file, settings).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let program = program();
        let server = ["/bin/sh".as_ref(), "-ec".as_ref(), START.as_ref(), program.as_os_str()];
        let mut shell = folder.into_shell(&server, "KILL");
        shell.send("start");
        Self {
            shell,
            address,
            second_address,
            proxy,
            is_running: true,
        }
    }
}

fn leader(metadata: &Metadata, topic: &str, number: i32) -> Option<usize> {
    let mut partitions = metadata.partitions.iter();
    partitions
        .find(|one| one.topic == topic.as_bytes() && one.number == number)?
        .leader
}

fn program() -> PathBuf {
    find(
        "kafka-java",
        "default-jdk-headless maven; PATH=$PATH:$(scripts/program kafka)",
    )
}

fn free_address() -> String {
    format!("127.0.0.1:{}", reserve_port())
}

/// Returns a free port that no Kafka node of this process has had. Kafka takes seconds to bind its ports, so a port can
/// look free although it is taken.
fn reserve_port() -> u16 {
    static TAKEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let port = free_port();
        if TAKEN.lock().unwrap_or_else(PoisonError::into_inner).insert(port) {
            return port;
        }
    }
}
