//! Each feature with TLS works alone, with exactly the dependencies that the guide lists.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod application;

use inbox_test_servers::{
    Certificates, Kafka, MongoDb, MySql, Nats, Postgres, RabbitMq, Redis, RedisWithTls, free_port,
};

use application::{Application, guide};

const RUSTLS_WITH_RING: &str = "rustls = { version = '0.23', default-features = false, features = ['ring'] }";

/// It has the provider aws-lc-rs, which takes minutes to build. Name each test that uses it as slow.
const DEFAULT_RUSTLS: &str = "rustls = '0.23'";

fn works_on_redis(name: &str, source: &str, further_dependency: &str) {
    let dependencies = guide("stores/redis.md", "redis-tls") + further_dependency;
    connects_to_redis(&Application::build(name, source, &dependencies));
}

fn keeps_its_own_tls(name: &str, source: &str, feature: &str, rustls: &str) {
    let dependencies = guide("stores/redis.md", "redis-tls").replace("redis-tls", feature) + rustls;
    let application = Application::build(name, source, &dependencies);
    connects_to_redis(&application);
    connects_to_redis(&application.with_variable("STORE_FIRST"));
}

fn connects_to_redis(application: &Application) {
    let certificates = Certificates::new();
    let both = certificates.path("both.pem");
    let port = free_port().to_string();
    let settings = [
        ["--tls-port", &port],
        ["--tls-cert-file", &both],
        ["--tls-key-file", &both],
        ["--tls-auth-clients", "no"],
    ];
    let _server = Redis::start(&[settings.as_flattened(), &Redis::DURABLE].concat());
    application.works_only_with(&format!("rediss://127.0.0.1:{port}"), &certificates);
}

#[test]
fn redis() {
    works_on_redis("redis", "redis.rs", "");
}

#[test]
fn redis_uses_client_certificates_only_with_a_tls_feature() {
    let certificates = Certificates::new();
    let servers = RedisWithTls::sentinel(&certificates);
    let build = |name, feature, further_dependency| {
        let dependencies = guide("stores/redis.md", "redis-tls").replace("redis-tls", feature) + further_dependency;
        Application::build(name, "redis_servers.rs", &dependencies)
    };
    let url = servers.url().to_owned() + "?ssl_ca_certs=ca.pem&ssl_certfile=client.pem&ssl_keyfile=client.key";
    build("redis-servers", "redis-tls-no-provider", RUSTLS_WITH_RING).works_only_with(&url, &certificates);
    build("redis-without-tls", "redis", "").fails(&url, &certificates, "feature");
}

#[test]
fn redis_keeps_the_provider_of_the_application() {
    works_on_redis("own-provider", "own_provider.rs", RUSTLS_WITH_RING);
}

#[test]
fn redis_works_beside_own_tls_with_ring() {
    keeps_its_own_tls("ring", "ring.rs", "redis-tls", RUSTLS_WITH_RING);
}

#[test]
fn own_ring_serves_redis_without_a_provider() {
    keeps_its_own_tls("own-ring", "ring.rs", "redis-tls-no-provider", RUSTLS_WITH_RING);
}

#[test]
fn default_rustls_serves_redis_without_a_provider() {
    keeps_its_own_tls(
        "default-rustls",
        "aws_lc_rs.rs",
        "redis-tls-no-provider",
        DEFAULT_RUSTLS,
    );
}

#[test]
fn two_providers_do_not_confuse_redis() {
    works_on_redis("two-providers", "redis.rs", DEFAULT_RUSTLS);
}

#[test]
fn postgres() {
    let application = Application::build("postgres", "postgres.rs", &guide("stores/postgres.md", "postgres"));
    let certificates = Certificates::new();
    let server = Postgres::start_with_tls(&certificates);
    let url = server.url() + "?sslmode=verify-full&sslrootcert=ca.pem";
    application.works_only_with(&url, &certificates);
}

#[test]
fn postgres_names_the_missing_feature_of_sqlx() {
    const FEATURE: &str = "tls-rustls-ring-native-roots";
    let dependencies = guide("stores/postgres.md", "postgres").replace(&format!(", {FEATURE:?}"), "");
    let application = Application::build("postgres-without-tls", "postgres.rs", &dependencies);
    let certificates = Certificates::new();
    let server = Postgres::start_with_tls(&certificates);
    for options in ["", "?sslmode=require"] {
        application.fails(&(server.url() + options), &certificates, FEATURE);
    }
}

#[test]
fn mysql() {
    let application = Application::build("mysql", "mysql.rs", &guide("stores/mysql.md", "mysql"));
    let certificates = Certificates::new();
    let server = MySql::start_with_tls(&certificates);
    let url = server.url() + "?ssl-mode=verify_identity&ssl-ca=ca.pem";
    application.works_only_with(&url, &certificates);
}

#[test]
fn mongodb() {
    let application = Application::build("mongodb", "mongodb.rs", &guide("stores/mongodb.md", "mongodb"));
    let certificates = Certificates::new();
    // The replica set is initiated without TLS.
    let server = MongoDb::start_with(&format!(
        "--tlsMode allowTLS --tlsCertificateKeyFile {} --tlsCAFile {} --tlsAllowConnectionsWithoutCertificates",
        certificates.path("both.pem"),
        certificates.path("ca.pem")
    ));
    let url = server.url("shop") + "?tls=true&tlsCAFile=ca.pem";
    application.works_only_with(&url, &certificates);
}

#[test]
fn nats() {
    let application = Application::build("nats", "nats.rs", &guide("servers.md", "nats"));
    let certificates = Certificates::new();
    let both = certificates.path("both.pem");
    let server = Nats::start_with(&format!("tls {{ cert_file: {both:?}, key_file: {both:?} }}"));
    application.works_only_with(&format!("tls://127.0.0.1:{}", server.port()), &certificates);
}

#[test]
fn rabbitmq() {
    let application = Application::build("rabbitmq", "rabbitmq.rs", &guide("brokers/rabbitmq.md", "rabbitmq-tls"));
    let certificates = Certificates::new();
    let both = certificates.path("both.pem");
    let port = free_port();
    let _server = RabbitMq::start_with(&format!(
        "listeners.ssl.1 = 127.0.0.1:{port}\nssl_options.certfile = {both}\nssl_options.keyfile = {both}"
    ));
    let url = RabbitMq::url_at(port).replace("amqp:", "amqps:");
    application.works_only_with(&url, &certificates);
}

#[test]
fn kafka() {
    let application = Application::build("kafka", "kafka.rs", &guide("brokers/kafka.md", "kafka-tls"));
    let certificates = Certificates::new();
    let server = Kafka::start_with(&format!(
        "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,PROXIED:PLAINTEXT,SECOND:SSL\n\
         ssl.keystore.type=PEM\nssl.keystore.location={}",
        certificates.path("both.pem")
    ));
    server.create_topic("orders", 1, &[]);
    application.works_only_with(server.second_address(), &certificates);
}

/// It is not run, because it would look for credentials of AWS.
#[test]
fn sqs_builds() {
    Application::build("sqs", "sqs.rs", &guide("brokers/sqs.md", "sqs"));
}
