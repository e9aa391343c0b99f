//! Consumers of several JetStream streams and filters share a group, and each runs only its own retries.

use inbox::Consumer;
use inbox::nats::async_nats::jetstream::consumer::pull::Config;
use inbox::nats::async_nats::jetstream::{self, Context, stream};
use inbox::nats::{JetStream, JetStreamPublisher, async_nats};
use inbox_system_tests::sources::{Group, publish};
use inbox_test_servers::Nats;

struct Streams {
    _server: Nats,
    context: Context,
}

impl Streams {
    /// Publishes to each subject. Its first segment names its stream.
    async fn with(subjects: &[&str]) -> Self {
        let server = Nats::start();
        let context = jetstream::new(async_nats::connect(server.url()).await.unwrap());
        for subject in subjects {
            let (name, _) = subject.split_once('.').unwrap();
            let config = stream::Config {
                name: name.into(),
                subjects: vec![format!("{name}.>")],
                ..stream::Config::default()
            };
            context.get_or_create_stream(config).await.unwrap();
            publish(&JetStreamPublisher::new(context.clone()), subject).await;
        }
        Self {
            _server: server,
            context,
        }
    }

    /// Without a `durable` name, the consumer is ephemeral.
    async fn broker(&self, stream: &str, durable: Option<&str>, filter: &str) -> JetStream {
        let config = Config {
            durable_name: durable.map(Into::into),
            filter_subject: filter.into(),
            ..Config::default()
        };
        let consumer = self.context.create_consumer_on_stream(config, stream).await.unwrap();
        JetStream::new(consumer).unwrap().context(self.context.clone())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_streams_and_a_job_worker_run_only_their_own_messages() {
    let (streams, group) = (Streams::with(&["orders.new", "payments.new"]).await, Group::new().await);
    let broker = async |stream| streams.broker(stream, Some("shop"), "").await;
    group.fail(broker("orders").await).await;
    group.fail(broker("payments").await).await;
    group.retry_and_enqueue().await;

    group.assert_runs(Consumer::from_store(group.0.clone()), &["job"]).await;
    group
        .assert_runs(group.consumer(broker("payments").await), &["payments.new"])
        .await;
    group
        .assert_runs(group.consumer(broker("orders").await), &["orders.new"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_ephemeral_and_renamed_durable_keep_their_retries() {
    for (before, after) in [(None, None), (Some("old"), Some("new"))] {
        let (streams, group) = (Streams::with(&["orders.new"]).await, Group::new().await);
        group.fail(streams.broker("orders", before, "").await).await;
        group.retry_and_enqueue().await;

        let successor = group.consumer(streams.broker("orders", after, "").await);
        group.assert_runs(successor, &["orders.new", "job"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn durables_that_divide_a_stream_by_filter_run_only_their_own_retries() {
    let (streams, group) = (
        Streams::with(&["orders.eu.new", "orders.us.new"]).await,
        Group::new().await,
    );
    let broker = async |region| {
        streams
            .broker("orders", Some(region), &format!("orders.{region}.*"))
            .await
    };
    group.fail(broker("eu").await).await;
    group.fail(broker("us").await).await;
    group.retry_and_enqueue().await;

    group
        .assert_runs(group.consumer(broker("us").await), &["orders.us.new", "job"])
        .await;
    group
        .assert_runs(group.consumer(broker("eu").await), &["orders.eu.new"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_of_a_replaced_stream_wait_until_a_consumer_adopts_them() {
    let (streams, group) = (Streams::with(&["orders.new"]).await, Group::new().await);
    group.fail(streams.broker("orders", Some("shop"), "").await).await;
    group.retry_and_enqueue().await;

    let worker = || Consumer::from_store(group.0.clone());
    group.assert_runs(worker(), &["job"]).await;
    assert_eq!(group.pending().await[0].source().unwrap(), "JetStream stream orders");
    group
        .assert_runs(worker().adopt_source("JetStream stream orders"), &["orders.new"])
        .await;
}
