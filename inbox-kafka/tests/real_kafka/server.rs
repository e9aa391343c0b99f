//! The server that all tests share. Its second listener requires a login, and the proxied one also TLS.

use std::fs;
use std::process::Command;
use std::sync::LazyLock;

use inbox_test_servers::Kafka;
use rdkafka::ClientConfig;

/// The number of users without permissions. Their names are `user0`, `user1` and so on.
pub(crate) const USERS: usize = 32;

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
    crate::monitoring::start();
    let users: Vec<_> = (0..USERS)
        .map(|number| format!("user_user{number}=\"secret\""))
        .collect();
    let passwords = format!(
        "org.apache.kafka.common.security.plain.PlainLoginModule required user_billing=\"secret\" {};",
        users.join(" ")
    );
    Kafka::start_with(&format!(
        "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,PROXIED:SASL_SSL,SECOND:SASL_PLAINTEXT
        ssl.keystore.type=PEM
        ssl.keystore.key={key}
        ssl.keystore.certificate.chain={certificate}
        authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
        super.users=User:ANONYMOUS;User:billing
        sasl.enabled.mechanisms=PLAIN
        listener.name.proxied.plain.sasl.jaas.config={passwords}
        listener.name.second.plain.sasl.jaas.config={passwords}
        listener.name.second.sasl.enabled.mechanisms=PLAIN,OAUTHBEARER
        listener.name.second.oauthbearer.connections.max.reauth.ms=3600000
        listener.name.second.oauthbearer.sasl.jaas.config=\
            org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required \
            unsecuredLoginStringClaim_sub=\"kafka\";"
    ))
});

/// Makes clients connect through the proxy, with TLS. Handshakes are too slow for many clients at once.
pub(crate) fn use_tls(config: &mut ClientConfig) -> &mut ClientConfig {
    config
        .set("bootstrap.servers", format!("127.0.0.1:{}", SERVER.proxy().port()))
        .set("security.protocol", "sasl_ssl")
        .set("ssl.ca.pem", &IDENTITY[1])
}

/// Makes clients connect to the second listener.
pub(crate) fn use_sasl(config: &mut ClientConfig) -> &mut ClientConfig {
    config
        .set("bootstrap.servers", SERVER.second_address())
        .set("security.protocol", "sasl_plaintext")
}

/// The same with a password. The user `billing` has all permissions.
pub(crate) fn log_in<'c>(config: &'c mut ClientConfig, user: &str) -> &'c mut ClientConfig {
    use_sasl(config)
        .set("sasl.mechanism", "PLAIN")
        .set("sasl.username", user)
        .set("sasl.password", "secret")
}
