//! Runs tests with both of Kafka's group protocols.

use std::fmt::Debug;
use std::thread;

use inbox_kafka::Kafka;
use tokio::runtime;

use crate::server::SERVER;
use crate::support::Topic;

/// The setting `group.protocol`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Classic,
    Consumer,
}

impl Protocol {
    pub(crate) const BOTH: [Self; 2] = [Self::Classic, Self::Consumer];

    pub(crate) fn topic(self, partitions: i32, settings: &[(&str, &str)]) -> Topic {
        let topic = self.missing_topic();
        SERVER.create_topic(&topic.name, partitions, settings);
        topic
    }

    pub(crate) fn missing_topic(self) -> Topic {
        let mut topic = Topic::at(&SERVER.address());
        if self == Self::Consumer {
            topic
                .config
                .set("group.protocol", "consumer")
                .remove("heartbeat.interval.ms");
        }
        topic
    }

    /// Sets after how many milliseconds a member loses its partitions if it does not poll.
    pub(crate) fn limit_silence(self, topic: &mut Topic, millis: &str) {
        topic.config.set("max.poll.interval.ms", millis);
        if self == Self::Classic {
            topic.config.set("session.timeout.ms", millis);
        }
    }

    /// Returns two members. The first one loses its only partition when the second one joins.
    pub(crate) fn owner_and_successor(self, topic: &Topic) -> (Kafka, Kafka) {
        let member = |instance| {
            let mut config = topic.config.clone();
            // The classic protocol revokes all partitions anyway. This assignor sorts the members by their ids.
            if self == Self::Consumer {
                config
                    .set("group.remote.assignor", "range")
                    .set("group.instance.id", instance);
            }
            Kafka::new(&config, &[&topic.name]).unwrap()
        };
        (member("b"), member("a"))
    }
}

pub(crate) fn with_both_protocols(test: impl AsyncFn(Protocol) + Sync) {
    concurrently(Protocol::BOTH, test);
}

/// Runs each row of a table on a thread that is named after it. Tests spend most of their time waiting for Kafka.
pub(crate) fn concurrently<R: Debug + Send>(rows: impl IntoIterator<Item = R>, test: impl AsyncFn(R) + Sync) {
    thread::scope(|scope| {
        for row in rows {
            let thread = thread::Builder::new().name(format!("{row:?}"));
            let run = || {
                let runtime = runtime::Builder::new_multi_thread()
                    .worker_threads(1)
                    .enable_all()
                    .build();
                runtime.unwrap().block_on(test(row));
            };
            thread.spawn_scoped(scope, run).unwrap();
        }
    });
}

#[tokio::test]
async fn new_protocol_on_a_server_that_has_it_disabled_ends_the_run() {
    inbox_kafka::init_openssl();
    let server = inbox_test_servers::Kafka::start_with("group.coordinator.rebalance.protocols=classic");
    let topic = Topic::at(&server.address());
    server.create_topic(&topic.name, 1, &[]);
    topic.assert_new_protocol_ends_the_run().await;
}
