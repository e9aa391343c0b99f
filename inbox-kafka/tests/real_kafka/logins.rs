//! Passwords, certificates and OAuth tokens.

use std::future::{Ready, ready};
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use inbox_consumer::{Broker, FetchLimit};
use inbox_core::{BoxError, ErrorKind};
use inbox_kafka::{Kafka, KafkaPublisher, Token};
use tokio::time::{sleep, timeout};

use crate::protocols::{Protocol, with_both_protocols};
use crate::server::{log_in, use_sasl, use_tls};
use crate::support::{Topic, WAIT, failure, fetch, numbers, publish, receive};

#[test]
fn wrong_password_or_unknown_certificate_stops_the_consumer() {
    with_both_protocols(async |protocol| {
        let mut topic = protocol.topic(1, &[]);
        let config = log_in(&mut topic.config, "billing");
        for config in [
            config.clone().set("sasl.password", "wrong"),
            use_tls(&mut config.clone()).remove("ssl.ca.pem"),
        ] {
            let broker = Kafka::new(config, &[&topic.name]).unwrap();
            // After an empty answer, a consumer would take the error for an outage.
            WAIT.eventually("the refusal", async || {
                broker.fetch(1).await.unwrap_err().kind() == ErrorKind::Denied
            })
            .await;
        }
    });
}

/// librdkafka reports this like a wrong password. The server delays the join beyond all grace periods.
#[tokio::test]
async fn interrupted_handshake_does_not_stop_a_starting_consumer() {
    const MOMENT: Duration = Duration::from_millis(500);
    inbox_kafka::init_openssl();
    let server = inbox_test_servers::Kafka::start_with(
        "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,PROXIED:SASL_PLAINTEXT,SECOND:PLAINTEXT
        sasl.enabled.mechanisms=PLAIN
        listener.name.proxied.plain.sasl.jaas.config=\
            org.apache.kafka.common.security.plain.PlainLoginModule required user_billing=\"secret\";
        group.initial.rebalance.delay.ms=20000",
    );
    let (mut topic, proxy) = (Topic::at(&server.address()), server.proxy());
    server.create_topic(&topic.name, 1, &[]);
    topic.fill(0..1, 1).await;
    topic
        .config
        .set("bootstrap.servers", format!("127.0.0.1:{}", proxy.port()))
        .set("security.protocol", "sasl_plaintext")
        .set("sasl.mechanism", "PLAIN")
        .set("sasl.username", "billing")
        .set("sasl.password", "secret")
        .set("reconnect.backoff.max.ms", "200");
    let broker = topic.broker();
    WAIT.eventually("a failed login", async || {
        // The proxy may hit the fault monitor's handshake instead, so make all clients reconnect each time.
        proxy.cut();
        proxy.drop_answer_to(b"PLAIN", MOMENT);
        let fetched = timeout(MOMENT, broker.fetch(1)).await;
        matches!(fetched, Ok(Err(error)) if error.to_string().contains("handshake failed"))
    })
    .await;
    assert_eq!(numbers(&receive(&broker, 1).await), [0]);
}

#[tokio::test]
async fn publisher_says_that_its_password_is_wrong() {
    let mut topic = Protocol::Classic.topic(1, &[]);
    log_in(&mut topic.config, "billing")
        .set("sasl.password", "wrong")
        .set("message.timeout.ms", "1000");
    let (publisher, messages) = (topic.publisher(), [topic.message(0, "k", 1)]);
    WAIT.eventually("the cause", async || {
        let error = publish(&publisher, &messages).await.remove(0).unwrap_err();
        error.kind() == ErrorKind::Denied && error.to_string().contains("credentials")
    })
    .await;
}

const LIFETIME: Duration = Duration::from_secs(8);

/// Returns a token without a signature, which the server accepts until it expires.
async fn token() -> Result<Token, BoxError> {
    // Needs the runtime, as a request to an identity provider does.
    sleep(Duration::from_millis(1)).await;
    let expires_at = SystemTime::now() + LIFETIME;
    let seconds = expires_at.duration_since(SystemTime::UNIX_EPOCH)?.as_secs_f64();
    let parts = [
        r#"{"alg":"none"}"#.into(),
        format!(r#"{{"sub":"billing","exp":{seconds:.3}}}"#),
    ];
    let [header, claims] = parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part));
    Ok(Token::new(format!("{header}.{claims}."), expires_at))
}

#[test]
fn consumer_and_publisher_log_in_with_tokens_and_renew_them() {
    with_both_protocols(async |protocol| {
        let mut topic = protocol.topic(1, &[]);
        use_sasl(&mut topic.config);
        let publisher = KafkaPublisher::with_oauth(&topic.config, token).unwrap();
        let broker = Kafka::with_oauth(&topic.config, &[&topic.name], token).unwrap();
        let (log, partition) = (broker.log().unwrap(), format!("{}/0", topic.name));
        for (number, pause) in [(0, Duration::ZERO), (1, LIFETIME)] {
            sleep(pause).await;
            let messages = [topic.message(number, "k", 1)];
            WAIT.eventually("a confirmation", async || {
                publish(&publisher, &messages).await[0].is_ok()
            })
            .await;
            WAIT.eventually("the message", async || numbers(&fetch(&broker, 1).await) == [number])
                .await;
            WAIT.eventually("the log", async || {
                let excerpt = log.read(&partition, 0..9, FetchLimit::new(9, 99)).await;
                excerpt.is_ok_and(|excerpt| numbers(&excerpt.messages).contains(&number))
            })
            .await;
        }
    });
}

#[test]
fn missing_or_failing_token_function_stops_the_consumer_with_the_cause() {
    fn refusal() -> Ready<Result<Token, BoxError>> {
        ready(Err("the client secret has expired".into()))
    }
    with_both_protocols(async |protocol| {
        let mut topic = protocol.topic(1, &[]);
        let config = use_sasl(&mut topic.config).set("sasl.mechanism", "OAUTHBEARER");
        for (broker, cause) in [
            (
                Kafka::with_oauth(config, &[&topic.name], refusal),
                "the client secret has expired",
            ),
            (Kafka::new(config, &[&topic.name]), "use `with_oauth`"),
        ] {
            let error = failure(&broker.unwrap(), |error| !error.is_retryable()).await;
            assert!(error.to_string().contains(cause), "{error:#}");
        }
    });
}
