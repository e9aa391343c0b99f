//! [`MemberContext`]: the callbacks of a consumer's clients, for rebalances, tokens, errors and logs. They run on the thread
//! that polls.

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

/// The callbacks of a member of a consumer group.
pub(crate) struct MemberContext {
    pub(crate) state: Arc<ConsumerState>,
    tokens: TokenProvider,
    /// Topics whose partitions stay paused, and are not part of the assignment. A pattern cannot exclude them, because
    /// with the new group protocol, the server matches it.
    excluded_topics: Vec<&'static str>,
    /// The explanation of the error that the current poll returns, which itself has only a code.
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
            tracing::warn!(%error, "cannot pause Kafka's internal topics; their messages are fetched, but not processed");
        }
    }

    /// Does not wait for running handlers. Their claims keep the next owner from repeating or overtaking them.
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
        // Another member may own lost partitions already, and an abandoned broker must not report a clean stop.
        if client.assignment_lost() || self.state.phase() == Phase::Abandoned {
            commits.clear();
        }
        if let Err(error) = offsets::commit_revoked(client, &self.state.assignment, &commits) {
            tracing::warn!(%error, "cannot commit revoked partitions; their next owner will skip duplicates");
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
            // The client gives up all partitions.
            Rebalance::Error(_) => {
                let mut assignment = self.state.assignment.lock();
                assignment.revoke_all();
                assignment.finish_revocation(&[]);
            }
        }
    }
}
