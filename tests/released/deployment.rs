//! A broker and a store, and the programs of both versions that use them.

use std::collections::HashSet;
use std::env;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use inbox::nats::async_nats;
use inbox::nats::async_nats::jetstream::Context;
use inbox::nats::async_nats::jetstream::consumer::{PullConsumer, pull};
use inbox_system_tests::program::{Store, capture};
use inbox_test_servers::Nats;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Version {
    Released,
    Today,
}

impl Version {
    /// `program` is a path in cargo's folder `debug`.
    pub(crate) fn path(self, program: &str) -> PathBuf {
        let folder: PathBuf = match self {
            Self::Released => variable("INBOX_RELEASED_PROGRAMS").into(),
            Self::Today => env::current_exe().unwrap().ancestors().nth(2).unwrap().into(),
        };
        folder.join(program)
    }

    /// Spaces separate the arguments.
    pub(crate) fn command(self, program: &str, arguments: &str) -> Command {
        let mut command = Command::new(self.path(program));
        command.args(arguments.split_whitespace()).stdin(Stdio::null());
        command.env_remove("INBOX_TABLE").env_remove("INBOX_UI_PASSWORD");
        command
    }
}

/// Returns the 400 events of the sample. A second copy would be processed again after a purge.
pub(crate) fn distinct_events() -> Vec<String> {
    let (sample, mut ids) = (std::fs::read_to_string(capture()).unwrap(), HashSet::new());
    let is_first = |line: &&str| {
        let delivery: serde_json::Value = serde_json::from_str(line).unwrap();
        ids.insert(delivery["headers"]["Nats-Msg-Id"].to_string())
    };
    sample.lines().filter(is_first).map(Into::into).collect()
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| panic!("{name} is not set; run `scripts/check-release old-programs`"))
}

/// Returns the output of a command that must succeed.
#[track_caller]
pub(crate) fn succeed(mut command: Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A process that is killed when this value is dropped.
pub(crate) struct Process(pub(crate) Child);

impl Process {
    #[cfg(feature = "mongodb")]
    pub(crate) fn shut_down(mut self) {
        use rustix::process::{Pid, Signal, kill_process};

        kill_process(Pid::from_child(&self.0), Signal::INT).unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A stream and a store.
pub(crate) struct Deployment {
    broker: Nats,
    consumer: PullConsumer,
    store: Store,
}

impl Deployment {
    /// The stream has the sample events, and the store is empty.
    pub(crate) async fn start(store: Store) -> Self {
        Self::start_with(store, &std::fs::read_to_string(capture()).unwrap()).await
    }

    /// The stream has only these deliveries.
    pub(crate) async fn start_with(store: Store, deliveries: &str) -> Self {
        let broker = Nats::start();
        publish(&broker, deliveries);
        let consumer = create_consumer(&connect(&broker).await).await;
        Self {
            broker,
            consumer,
            store,
        }
    }

    pub(crate) const fn store(&self) -> &Store {
        &self.store
    }

    /// Creates the durable consumer again, so that it delivers the whole stream.
    pub(crate) async fn rewind(&mut self) {
        let context = connect(&self.broker).await;
        context.delete_consumer_from_stream("billing", "ORDERS").await.unwrap();
        self.consumer = create_consumer(&context).await;
    }

    pub(crate) fn publish(&self, deliveries: &str) {
        publish(&self.broker, deliveries);
    }

    pub(crate) fn billing(&self, version: Version, arguments: &str) -> Command {
        let mut command = version.command("examples/billing", arguments);
        command.args(["--store", &self.store.url(), "--nats", &self.broker.url()]);
        command
    }

    pub(crate) fn inbox(&self, version: Version, arguments: &str) -> Command {
        let mut command = version.command("inbox", arguments);
        command.env("INBOX_STORE", self.store.url());
        if self.store.url().starts_with("redis") {
            command.env("INBOX_TABLE", "{billing}:inbox"); // the prefix that `billing` uses
        }
        command
    }

    /// Waits until at most this many events remain. No process may end by itself.
    pub(crate) async fn wait_for(&self, processes: &mut [Process], remaining: u64) {
        let deadline = Instant::now() + Duration::from_secs(300);
        while self.remaining().await.is_none_or(|now| now > remaining) {
            for Process(child) in &mut *processes {
                assert_eq!(child.try_wait().unwrap(), None, "a consumer has ended");
            }
            assert!(Instant::now() < deadline, "more than {remaining} events remain");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the number of events that are not acknowledged yet, or `None` if the broker is too slow to answer.
    pub(crate) async fn remaining(&self) -> Option<u64> {
        let info = self.consumer.get_info().await.ok()?;
        Some(info.num_pending + info.num_ack_pending as u64)
    }
}

async fn connect(broker: &Nats) -> Context {
    async_nats::jetstream::new(async_nats::connect(broker.url()).await.unwrap())
}

async fn create_consumer(context: &Context) -> PullConsumer {
    let config = pull::Config {
        durable_name: Some("billing".into()),
        ack_wait: Duration::from_secs(1),
        ..pull::Config::default()
    };
    context.create_consumer_on_stream(config, "ORDERS").await.unwrap()
}

fn publish(broker: &Nats, deliveries: &str) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, deliveries).unwrap();
    let mut command = Version::Released.command("examples/publish", &format!("--create --nats {}", broker.url()));
    command.arg(file.path());
    succeed(command);
}
