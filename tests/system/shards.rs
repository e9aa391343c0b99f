//! Tests `examples/billing` with shards on Redis.

use std::process::Command;

use inbox_system_tests::program::{assert_fails, assert_right, example};
use inbox_test_servers::{Nats, Redis};

#[test]
fn stream_and_file_use_the_same_shards() {
    let (redis, nats) = (Redis::start(&Redis::DURABLE), Nats::start());
    let billing = |arguments: &[&str]| {
        let mut billing = Command::new(example("billing"));
        billing
            .args(["--store", &redis.url()])
            .args(arguments)
            .output()
            .unwrap()
    };
    let published = Command::new(example("publish"))
        .args(["--create", "--nats", &nats.url()])
        .output()
        .unwrap();
    assert!(published.status.success(), "{published:?}");

    assert_right(&billing(&["--shards", "3", "--nats", &nats.url(), "--fail-every", "7"]));
    assert_eq!(redis.run("KEYS *:invoices").lines().count(), 3);
    let from_file = assert_right(&billing(&["--shards", "3", "--batch", "20"]));
    assert!(from_file.contains("new invoices                   0\n"), "{from_file}");
    assert_fails(&billing(&["--shards", "4"]), "number of shards");
}
