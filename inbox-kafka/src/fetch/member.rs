//! [`MemberContext`] implements the rdkafka consumer callbacks for rebalances, OAuth tokens, errors and logs. They run
//! on the polling thread.

use std::error::Error;
use std::sync::Arc;

use parking_lot::Mutex;
use rdkafka::client::OAuthToken;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext, Rebalance};
use rdkafka::error::KafkaError;
use rdkafka::{ClientContext, TopicPartitionList};

use super::offsets;
use super::state::{ConsumerState, Phase};
use crate::connection::logs::log;
use crate::connection::oauth::TokenProvider;

/// The rdkafka callbacks of a consumer client.
pub(crate) struct MemberContext {
    pub(crate) state: Arc<ConsumerState>,
    tokens: TokenProvider,
    /// Kafka's internal topics, such as `__consumer_offsets`, which a regex subscription can match by accident. If we
    /// are assigned their partitions, we pause and ignore them.
    ///
    /// We cannot exclude them in the subscription, because with `group.protocol=consumer` the server evaluates the
    /// regex.
    excluded_topics: Vec<&'static str>,
    /// Description of the error that the current poll returns. The error itself carries only a code, and librdkafka
    /// passes the description to the error callback.
    pub(crate) reason: Mutex<Option<String>>,
}

impl MemberContext {
    pub(crate) fn new(state: Arc<ConsumerState>, tokens: TokenProvider) -> Self {
        Self {
            state,
            tokens,
            excluded_topics: Vec::new(),
            reason: Mutex::default(),
        }
    }

    pub(crate) fn with_excluded_topics(self, excluded_topics: Vec<&'static str>) -> Self {
        Self {
            excluded_topics,
            ..self
        }
    }

    fn assign(&self, partitions: &TopicPartitionList) {
        tracing::info!(partitions = partitions.count(), "Kafka has assigned partitions");
        self.state.health.lock().record_join();
        let mut assignment = self.state.assignment.lock();
        for element in partitions.elements() {
            if !self.excluded_topics.contains(&element.topic()) {
                assignment.assign(element.topic(), element.partition());
            }
        }
    }

    fn pause_excluded_topics(&self, client: &BaseConsumer<Self>, partitions: &TopicPartitionList) {
        let mut unread = TopicPartitionList::new();
        for topic in &self.excluded_topics {
            for element in partitions.elements_for_topic(topic) {
                unread.add_partition(topic, element.partition());
            }
        }
        if unread.count() == 0 {
            return;
        }
        if let Err(error) = client.pause(&unread) {
            tracing::warn!(
                code = "kafka_pause_failed",
                %error,
                help = "To avoid the extra traffic, use a topic pattern that excludes the internal topics.",
                "could not pause Kafka's internal topics; their messages are fetched but not processed, so no data is \
                 at risk"
            );
        }
    }

    /// Drops the revoked partitions and commits their final offsets.
    ///
    /// We need not wait for running handlers, because their messages are already claimed (locked) in the database. The
    /// claims keep the partition's next owner from repeating or overtaking those messages.
    fn revoke(&self, client: &BaseConsumer<Self>, partitions: &TopicPartitionList) {
        tracing::info!(partitions = partitions.count(), "Kafka has revoked partitions");
        let mut commits: Vec<_> = partitions
            .elements()
            .iter()
            .filter_map(|element| {
                self.state
                    .assignment
                    .lock()
                    .revoke(element.topic(), element.partition())
            })
            .collect();
        // Skip the final commit in two cases:
        // - We were evicted from the group, so another member may already own the partitions.
        // - The broker was dropped without `close`, for example in a panic. The next owner should treat that as a
        //   crash, but a final commit would tell it that we stopped cleanly.
        if client.assignment_lost() || self.state.phase() == Phase::Abandoned {
            commits.clear();
        }
        if let Err(error) = offsets::commit_revoked(client, &self.state.assignment, &commits) {
            tracing::warn!(
                code = "kafka_rebalance_commit_failed",
                %error,
                help = "No action is needed unless this happens often. If it does, check `error`.",
                "could not commit offsets during a rebalance; the partitions' next owner will get some messages again \
                 and skip the duplicates"
            );
        }
    }
}

impl ClientContext for MemberContext {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        log(level, facility, text);
    }

    fn error(&self, _: KafkaError, reason: &str) {
        *self.reason.lock() = Some(reason.into());
    }

    fn generate_oauth_token(&self, _: Option<&str>) -> Result<OAuthToken, Box<dyn Error>> {
        self.tokens.fetch()
    }
}

impl ConsumerContext for MemberContext {
    fn post_rebalance(&self, client: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        if let Rebalance::Assign(partitions) = rebalance {
            self.pause_excluded_topics(client, partitions);
        }
    }

    fn pre_rebalance(&self, client: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        match rebalance {
            Rebalance::Assign(partitions) => self.assign(partitions),
            Rebalance::Revoke(partitions) => self.revoke(client, partitions),
            // After a rebalance error, the client unassigns all partitions.
            Rebalance::Error(_) => {
                let mut assignment = self.state.assignment.lock();
                assignment.revoke_all();
                assignment.finish_revocation(&[]);
            }
        }
    }
}
