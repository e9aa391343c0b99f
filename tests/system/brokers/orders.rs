//! [`Orders`]: a new stream, topic or queue.

use std::process::{Command, Output};
use std::time::{Duration, Instant};

use inbox::kafka::rdkafka::ClientConfig;
use inbox::kafka::rdkafka::admin::{AdminClient, AdminOptions};
use inbox::nats::async_nats::jetstream::consumer::pull::Config;
use inbox::nats::async_nats::{self, jetstream};
use inbox_system_tests::program::{Store, example};
use inbox_test_servers::{Nats, rabbitmq_url, shared_kafka, unique_name};

pub(crate) struct Orders {
    /// The flag of the examples that selects the broker.
    pub(super) flag: &'static str,
    pub(super) url: String,
    /// Also the name of the durable consumer or consumer group.
    pub(super) name: String,
    /// Not shared, because the streams of two tests would have the same subjects.
    nats: Option<Nats>,
}

#[allow(dead_code, reason = "each test program uses some of the brokers")]
impl Orders {
    pub(crate) fn on_jetstream() -> Self {
        let server = Nats::start();
        Self::new("--nats", server.url(), Some(server))
    }

    pub(crate) fn on_kafka() -> Self {
        Self::new("--kafka", shared_kafka().address(), None)
    }

    pub(crate) fn on_rabbitmq() -> Self {
        Self::new("--amqp", rabbitmq_url(), None)
    }
}

impl Orders {
    fn new(flag: &'static str, url: String, nats: Option<Nats>) -> Self {
        Self {
            flag,
            url,
            name: unique_name(),
            nats,
        }
    }

    /// Publishes the sample: 554 deliveries of 400 events.
    pub(super) async fn with_sample(self) -> Self {
        let output = self.publish(&["--create"]);
        assert!(output.stdout.starts_with(b"554 published"), "{output:?}");
        if let Some(server) = &self.nats {
            let context = jetstream::new(async_nats::connect(server.url()).await.unwrap());
            let config = Config {
                durable_name: Some(self.name.clone()),
                ack_wait: Duration::from_secs(1),
                ..Config::default()
            };
            context.create_consumer_on_stream(config, &self.name).await.unwrap();
        }
        self
    }

    /// Deletes the durable consumer or the consumer group.
    pub(super) async fn lose_offsets(&self) {
        if self.nats.is_some() {
            let context = jetstream::new(async_nats::connect(&self.url).await.unwrap());
            context
                .delete_consumer_from_stream(&self.name, &self.name)
                .await
                .unwrap();
            return;
        }
        let admin: AdminClient<_> = ClientConfig::new()
            .set("bootstrap.servers", &self.url)
            .create()
            .unwrap();
        let deadline = Instant::now() + Duration::from_secs(300);
        // Kafka refuses until the last member has left.
        while let Err(error) = &admin.delete_groups(&[&self.name], &AdminOptions::new()).await.unwrap()[0] {
            assert!(Instant::now() < deadline, "{error:?}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Returns the place where `--emit` with this subject publishes.
    pub(super) fn emitted(&self, subject: &str) -> Self {
        Self {
            name: subject.into(),
            ..Self::new(self.flag, self.url.clone(), None)
        }
    }

    pub(super) fn publish(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(example("publish"));
        command.args([self.flag, &self.url, "--stream", &self.name]);
        command.args(arguments).output().unwrap()
    }

    pub(super) fn bill(&self, store: &Store, arguments: &[&str]) -> Output {
        self.bill_into(&store.url(), arguments)
    }

    pub(super) fn bill_into(&self, store_url: &str, arguments: &[&str]) -> Output {
        let mut command = Command::new(example("billing"));
        command.args(["--store", store_url, self.flag, &self.url]);
        command.args(["--stream", &self.name, "--durable", &self.name]);
        command.args(arguments).output().unwrap()
    }
}
