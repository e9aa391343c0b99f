//! The server that all tests share. Its proxied listener requires TLS and a password.

use std::fs;
use std::process::Command;
use std::sync::LazyLock;

use inbox_test_servers::Kafka;

use crate::support::Topic;

/// A private key and its certificate.
static IDENTITY: LazyLock<[String; 2]> = LazyLock::new(|| {
    let folder = tempfile::tempdir().unwrap();
    let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out certificate \
                     -subj /CN=127.0.0.1 -addext subjectAltName=IP:127.0.0.1";
    let output = Command::new("openssl")
        .args(arguments.split(' '))
        .current_dir(&folder)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    ["key", "certificate"].map(|file| fs::read_to_string(folder.path().join(file)).unwrap())
});

pub(crate) static SERVER: LazyLock<Kafka> = LazyLock::new(|| {
    inbox_kafka::init_openssl();
    let [key, certificate] = IDENTITY.each_ref().map(|pem| pem.replace('\n', "\\n"));
    Kafka::start_with(&format!(
        "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,PROXIED:SASL_SSL
        ssl.keystore.type=PEM
        ssl.keystore.key={key}
        ssl.keystore.certificate.chain={certificate}
        sasl.enabled.mechanisms=PLAIN
        listener.name.proxied.plain.sasl.jaas.config=\
            org.apache.kafka.common.security.plain.PlainLoginModule required user_billing=\"secret\";"
    ))
});

pub(crate) fn topic(partitions: i32, settings: &[(&str, &str)]) -> Topic {
    let topic = Topic::at(&SERVER.address());
    SERVER.create_topic(&topic.name, partitions, settings);
    topic
}

/// Returns a topic whose clients use TLS and SASL, through the proxy.
pub(crate) fn secure_topic() -> Topic {
    let mut topic = topic(1, &[]);
    topic
        .config
        .set("bootstrap.servers", format!("127.0.0.1:{}", SERVER.proxy().port()))
        .set("security.protocol", "sasl_ssl")
        .set("ssl.ca.pem", &IDENTITY[1])
        .set("sasl.mechanism", "PLAIN")
        .set("sasl.username", "billing")
        .set("sasl.password", "secret");
    topic
}
