//! Private servers for tests. They run the server programs that are installed on this machine.
//!
//! ```no_run
//! // One server for all tests of this process, or the one in INBOX_TEST_POSTGRES_URL.
//! let url = inbox_test_servers::postgres_url();
//! // A server that the test can stop and start.
//! let mut server = inbox_test_servers::Postgres::start();
//! server.stop(inbox_test_servers::Stop::Immediate);
//! server.start_again();
//! # let _ = url;
//! ```
//!
//! Each server runs in a temporary folder on a free port. It stops when the test process exits, even if that process is
//! killed. If a server program is not installed, the test panics with the name of the package to install.

mod aws;
mod backup;
mod browser;
mod clock;
mod disk;
mod etcd;
mod galera;
mod gateway;
mod host;
mod kafka;
mod kafka_request;
mod mariadb_replicated;
mod mongodb;
mod mongodb_cluster;
mod mongodb_command;
mod mongodb_node;
mod mongodb_replicated;
mod mysql;
mod nats;
mod network;
mod pgbouncer;
mod postgres;
mod postgres_replicated;
mod programs;
mod proxy;
mod rabbitmq;
mod rabbitmq_cluster;
mod redis;
mod redis_cluster;
mod redis_replicated;
mod redis_sentinel;
mod server;
mod shell;
mod skip;
mod tls;
mod wire;

pub use aws::{ElasticMq, Moto, aws_environment};
pub use backup::Backup;
pub use browser::Browser;
pub use clock::Clock;
pub use disk::Disk;
pub use etcd::EtcdNode;
pub use galera::Galera;
pub use gateway::{Gateway, Reaction, Traffic};
pub use host::Host;
pub use kafka::{Kafka, shared_kafka};
pub use kafka_request::{KafkaOperation, KafkaPermission, KafkaRequest};
pub use mariadb_replicated::ReplicatedMariaDb;
pub use mongodb::MongoDb;
pub use mongodb_cluster::MongoDbCluster;
pub use mongodb_replicated::MongoDbReplicaSet;
pub use mysql::{MySql, mysql_url};
pub use nats::{Nats, nats_url};
pub use network::{FloatingPort, Network};
pub use pgbouncer::PgBouncer;
pub use postgres::{Postgres, Stop, postgres_url};
pub use postgres_replicated::ReplicatedPostgres;
pub use proxy::{Fault, Proxy};
pub use rabbitmq::{RabbitMq, rabbitmq_url};
pub use rabbitmq_cluster::RabbitMqCluster;
pub use redis::{Redis, redis_url};
pub use redis_cluster::RedisCluster;
pub use redis_replicated::ReplicatedRedis;
pub use redis_sentinel::RedisSentinel;
pub use server::Server;
pub use shell::free_port;
pub use skip::{Unavailable, skip};
pub use tls::{Certificates, RedisWithTls};

/// Returns a unique name of letters, digits and underscores, at most 40 bytes long.
pub fn unique_name() -> String {
    use std::sync::atomic::{AtomicU32, Ordering};
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let next = NEXT.fetch_add(1, Ordering::Relaxed);
    let nanos = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |since| since.as_nanos());
    format!("t{nanos:x}_{}_{next}", std::process::id())
}

/// Returns the URL in an environment variable, if it is set.
fn url_from(variable: &str) -> Option<String> {
    std::env::var(variable).ok().filter(|url| !url.is_empty())
}

/// Returns `url` with its hosts and ports replaced by `address`.
pub fn with_address(url: &str, address: std::net::SocketAddr) -> String {
    let start = url
        .find('@')
        .or_else(|| Some(url.find("//")? + 1))
        .map_or(0, |before| before + 1);
    let rest = url[start..].trim_start_matches(|letter| !matches!(letter, '/' | '?'));
    format!("{}{address}{rest}", &url[..start])
}
