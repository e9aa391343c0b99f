//! Tests `examples/publish` on a JetStream cluster. `scripts/test replicated` runs this test.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::process::Command;
use std::time::{Duration, Instant};

use inbox::nats::async_nats::{self, jetstream};
use inbox_system_tests::program;
use inbox_test_servers::Nats;

/// The sample repeats ids within a few lines, so the duplicates arrive while their originals are being replicated.
#[tokio::test]
async fn publish_accepts_duplicates_on_three_replicas() {
    let servers = Nats::cluster();
    let url = servers[0].url();
    let context = jetstream::new(async_nats::connect(&url).await.unwrap());
    let config = jetstream::stream::Config {
        name: "ORDERS".into(),
        subjects: vec!["order.>".into()],
        num_replicas: 3,
        ..Default::default()
    };
    // The leader may not know all servers yet, and this server may not know the stream.
    let is_ready = async || {
        context.create_stream(config.clone()).await?;
        context.publish("order.probe", "".into()).await?.await?;
        Ok::<_, inbox::BoxError>(())
    };
    let deadline = Instant::now() + Duration::from_secs(120);
    while let Err(error) = is_ready().await {
        assert!(Instant::now() < deadline, "{error}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let output = Command::new(program::example("publish"))
        .args(["--nats", &url])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "554 published, 154 of them were already in the stream\n"
    );
}
