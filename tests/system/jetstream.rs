//! Tests `examples/publish`, and `examples/billing` with a JetStream stream.

use std::process::{Command, Output, Stdio};
use std::time::Duration;

use inbox::nats::async_nats::jetstream::consumer::PullConsumer;
use inbox::nats::async_nats::jetstream::consumer::pull::Config;
use inbox::nats::async_nats::jetstream::{self, Context};
use inbox::nats::async_nats::{self, HeaderMap};
use inbox_system_tests::program::{Store, assert_fails, assert_right, example};
use inbox_test_servers::Nats;

/// A server with the sample events in a stream. If a process is killed, the server redelivers its messages after a
/// second.
struct Broker {
    server: Nats,
    context: Context,
}

impl Broker {
    async fn start() -> Self {
        let server = Nats::start();
        let context = jetstream::new(async_nats::connect(server.url()).await.unwrap());
        let broker = Self { server, context };
        let published = broker.publish(&["--create"]);
        assert!(published.status.success(), "{published:?}");
        let config = Config {
            durable_name: Some("billing".into()),
            ack_wait: Duration::from_secs(1),
            ..Config::default()
        };
        let stream = broker.context.get_stream("ORDERS").await.unwrap();
        stream.create_consumer(config).await.unwrap();
        broker
    }

    fn publish(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(example("publish"));
        command
            .args(["--nats", &self.server.url()])
            .args(arguments)
            .output()
            .unwrap()
    }

    fn billing(&self, store: &Store, arguments: &[&str]) -> Command {
        let mut command = store.billing(&["--nats", &self.server.url()]);
        command.args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Returns the number of messages that are not acknowledged yet, or `None` if the server does not answer.
    async fn remaining(&self) -> Option<u64> {
        let consumer: PullConsumer = self.context.get_consumer_from_stream("billing", "ORDERS").await.ok()?;
        let info = consumer.cached_info();
        Some(info.num_pending + info.num_ack_pending as u64)
    }

    /// Waits until at most this many messages remain.
    async fn until(&self, remaining: u64) {
        while self.remaining().await.is_none_or(|now| now > remaining) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test]
async fn publishing_again_changes_nothing() {
    let broker = Broker::start().await;
    let again = String::from_utf8(broker.publish(&[]).stdout).unwrap();
    assert_eq!(again, "554 published, 554 of them were already in the stream\n");
    assert_fails(&broker.publish(&["--stream", "NONE"]), "--create");
}

#[tokio::test]
async fn consumer_stops_when_the_stream_is_drained() {
    let (broker, store) = (Broker::start().await, Store::sqlite());
    assert_right(&broker.billing(&store, &[]).output().unwrap());
    let second = assert_right(&broker.billing(&store, &["--durable", "second"]).output().unwrap());
    assert!(second.contains("0 processed, "), "{second}");
}

#[tokio::test]
async fn poison_message_becomes_a_dead_letter_and_can_be_retried() {
    let (broker, store) = (Broker::start().await, Store::sqlite());
    let mut headers = HeaderMap::new();
    headers.append("Nats-Msg-Id", "not-an-order");
    let sent = broker
        .context
        .publish_with_headers("order.created", headers, "nonsense".into());
    sent.await.unwrap().await.unwrap();
    for arguments in [&[][..], &["--retry"]] {
        let output = broker.billing(&store, arguments).output().unwrap();
        assert_right(&output);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            stderr.contains("dead letter: ") && stderr.contains("not an order"),
            "{stderr}"
        );
    }
}

/// Both servers crash. The consumer continues after they restart.
#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread")]
async fn consumer_survives_crashes_of_broker_and_database() {
    use inbox_test_servers::{Postgres, Stop};

    let mut broker = Broker::start().await;
    let mut store = Store::Postgres(Postgres::start());
    let process = broker
        .billing(&store, &["--batch", "5", "--delay", "10", "--follow"])
        .spawn()
        .unwrap();
    broker.until(350).await;
    if let Store::Postgres(server) = &mut store {
        server.stop(Stop::Immediate);
        server.start_again();
    }
    broker.until(200).await;
    broker.server.kill();
    broker.server.start_again();
    broker.until(0).await;
    let id = rustix::process::Pid::from_child(&process);
    rustix::process::kill_process(id, rustix::process::Signal::TERM).unwrap();
    assert_right(&process.wait_with_output().unwrap());
}

#[tokio::test]
async fn missing_stream_and_server_are_reported() {
    let (broker, store) = (Broker::start().await, Store::sqlite());
    assert_fails(
        &broker.billing(&store, &["--stream", "NONE"]).output().unwrap(),
        "\"NONE\"",
    );
    let mut nowhere = store.billing(&["--nats", "nats://user:secret@127.0.0.1:1"]);
    let output = nowhere.output().unwrap();
    assert_fails(&output, "127.0.0.1:1");
    assert!(!String::from_utf8_lossy(&output.stderr).contains("secret"));
}
