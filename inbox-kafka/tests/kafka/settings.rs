//! Settings that are refused.

use inbox_consumer::Broker;
use inbox_core::{Error, ErrorKind};
use inbox_kafka::{Kafka, KafkaPublisher};
use rdkafka::ClientConfig;

use crate::mock;

fn assert_refused(settings: &[&str], create: impl Fn(&ClientConfig) -> Option<Error>) {
    let (_cluster, topic) = mock(1);
    for setting in settings {
        let (name, value) = setting.split_once('=').unwrap();
        let error = create(topic.config.clone().set(name, value)).unwrap_or_else(|| panic!("{setting} is accepted"));
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        let text = error.to_string();
        let remedy = if value.is_empty() { "; set it to" } else { "; remove it" };
        assert!(text.contains(name) && text.contains(remedy), "{text}");
    }
}

#[test]
fn unsafe_consumer_settings_are_refused_with_the_remedy() {
    let settings = [
        "enable.auto.commit=true",
        "enable.auto.commit=1",
        "enable.auto.offset.store=TRUE",
        "auto.offset.reset=latest",
        "topic.auto.offset.reset=end",
        "isolation.level=read_uncommitted",
        "group.id=",
        "bootstrap.servers=",
    ];
    assert_refused(&settings, |config| Kafka::new(config, &["orders"]).err());
}

#[test]
fn unsafe_publisher_settings_are_refused_with_the_remedy() {
    let settings = [
        "acks=1",
        "request.required.acks=0",
        "topic.acks=1",
        "transactional.id=billing",
        "delivery.report.only.error=true",
        "message.timeout.ms=0",
        "delivery.timeout.ms=300000",
    ];
    assert_refused(&settings, |config| KafkaPublisher::new(config).err());
}

#[tokio::test]
async fn settings_that_would_ignore_the_oauth_tokens_are_refused() {
    let settings = [
        "security.protocol=ssl",
        "sasl.mechanisms=PLAIN",
        "sasl.oauthbearer.method=oidc",
        "sasl.oauthbearer.extensions=logicalCluster=lkc-1,identityPoolId=pool-1",
    ];
    let tokens = || async { Err("it is never called".into()) };
    assert_refused(&settings, |config| Kafka::with_oauth(config, &["orders"], tokens).err());
    assert_refused(&settings, |config| KafkaPublisher::with_oauth(config, tokens).err());
}

#[test]
fn sasl_extensions_name_the_feature_that_they_need() {
    let (_cluster, mut topic) = mock(1);
    let config = topic.config.set("sasl.oauthbearer.extensions", "logicalCluster=lkc-1");
    for error in [Kafka::new(config, &["orders"]).err(), KafkaPublisher::new(config).err()] {
        let text = error.unwrap().to_string();
        assert!(text.contains("the feature `curl` of the crate rdkafka"), "{text}");
    }
}

#[test]
fn source_names_the_group_and_the_topics_in_any_order() {
    let (_cluster, mut topic) = mock(1);
    let broker = Kafka::new(topic.config.set("group.id", "billing"), &["refunds", "orders"]).unwrap();
    assert_eq!(
        broker.source().unwrap(),
        r#"Kafka group "billing", topics orders, refunds"#
    );
}

#[test]
fn invalid_topics_are_refused() {
    let (_cluster, topic) = mock(1);
    for topics in [&[][..], &[""], &["orders.>"], &["^orders\0"]] {
        assert_eq!(
            Kafka::new(&topic.config, topics).unwrap_err().kind(),
            ErrorKind::InvalidInput
        );
    }
}

#[test]
fn error_about_a_misspelled_setting_omits_its_value() {
    let (_cluster, mut topic) = mock(1);
    let error = Kafka::new(topic.config.set("sasl.pasword", "secret"), &["orders"]).unwrap_err();
    let text = format!("{error:#} {error:?}");
    assert!(text.contains("sasl.pasword") && !text.contains("secret"), "{text}");
}

/// Imitates Kafka 3. The client is told to assume an old version, so it finds no support for the protocol.
#[tokio::test]
async fn new_group_protocol_on_an_old_server_ends_the_run() {
    let (_cluster, mut topic) = mock(1);
    (topic.config.set("api.version.request", "false")).set("broker.version.fallback", "0.9.0");
    topic.assert_new_protocol_ends_the_run().await;
}
