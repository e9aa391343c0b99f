//! The client's callbacks: rebalances, errors and logs. They run on the thread that polls.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext, Rebalance};
use rdkafka::error::KafkaError;
use rdkafka::{ClientContext, TopicPartitionList};

use crate::assignment::Assignment;
use crate::offsets;
use crate::shared::{Phase, Shared};

/// Passes the client's logs and errors to `tracing`.
pub(crate) struct Logs;

impl ClientContext for Logs {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        match level {
            RDKafkaLogLevel::Debug => tracing::debug!(target: "librdkafka", facility, "{text}"),
            RDKafkaLogLevel::Info | RDKafkaLogLevel::Notice => tracing::info!(target: "librdkafka", facility, "{text}"),
            _ => tracing::warn!(target: "librdkafka", facility, "{text}"),
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        tracing::warn!(target: "librdkafka", %error, "{reason}");
    }
}

/// The callbacks of a member of a consumer group.
#[derive(Default)]
pub(crate) struct Member {
    pub(crate) shared: Arc<Shared>,
    /// The explanation of the error that the current poll returns, which itself has only a code.
    pub(crate) reason: Mutex<Option<String>>,
    has_joined: AtomicBool,
}

impl Member {
    pub(crate) fn has_joined(&self) -> bool {
        self.has_joined.load(Ordering::Relaxed)
    }

    fn assign(&self, partitions: &TopicPartitionList) {
        tracing::info!(partitions = partitions.count(), "Kafka has assigned partitions");
        self.has_joined.store(true, Ordering::Relaxed);
        let mut assignment = self.shared.assignment.lock();
        for element in partitions.elements() {
            assignment.assign(element.topic(), element.partition());
        }
    }

    /// Does not wait for running handlers. Their claims keep the next owner from repeating or overtaking them.
    fn revoke(&self, client: &BaseConsumer<Self>, partitions: &TopicPartitionList) {
        tracing::info!(partitions = partitions.count(), "Kafka has revoked partitions");
        let checkpoints: Vec<_> = partitions
            .elements()
            .iter()
            .filter_map(|element| {
                self.shared
                    .assignment
                    .lock()
                    .revoke(element.topic(), element.partition())
            })
            .collect();
        // Another member may own lost partitions already, and an abandoned broker must not report a clean stop.
        if client.assignment_lost() || self.shared.phase() == Phase::Abandoned {
            return;
        }
        if let Err(error) = offsets::commit(client, &checkpoints) {
            tracing::warn!(%error, "cannot commit revoked partitions; their next owner will skip duplicates");
        }
    }
}

impl ClientContext for Member {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        Logs.log(level, facility, text);
    }

    fn error(&self, _: KafkaError, reason: &str) {
        *self.reason.lock() = Some(reason.into());
    }
}

impl ConsumerContext for Member {
    fn pre_rebalance(&self, client: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        match rebalance {
            Rebalance::Assign(partitions) => self.assign(partitions),
            Rebalance::Revoke(partitions) => self.revoke(client, partitions),
            // The client gives up all partitions.
            Rebalance::Error(_) => *self.shared.assignment.lock() = Assignment::default(),
        }
    }
}
