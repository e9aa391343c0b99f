//! [`Subscription`]: the topics that a consumer reads.

use inbox_core::{Error, ErrorKind, Result};

use super::GroupProtocol;
use crate::message::check_topic;

/// Kafka's own topics. Each commit of a consumer writes to the first, so reading it would never end.
const INTERNAL_TOPICS: [&str; 3] = ["__consumer_offsets", "__transaction_state", "__share_group_state"];

/// Names and patterns, sorted.
#[derive(Debug)]
pub(crate) struct Subscription(Vec<String>);

impl Subscription {
    pub(crate) fn new(topics: &[&str]) -> Result<Self> {
        if topics.is_empty() {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "there is no topic to consume; pass at least one",
            ));
        }
        for topic in topics.iter().filter(|topic| !is_pattern(topic)) {
            check_topic(topic)?;
        }
        let mut topics: Vec<String> = topics.iter().map(|&topic| topic.into()).collect();
        topics.sort();
        topics.dedup();
        Ok(Self(topics))
    }

    /// Returns the topics that are not patterns.
    pub(crate) fn names(&self) -> Vec<String> {
        self.0.iter().filter(|topic| !is_pattern(topic)).cloned().collect()
    }

    /// Returns the topics that are not read even if a pattern matches them: the internal ones, unless they are named.
    pub(crate) fn excluded_topics(&self) -> Vec<&'static str> {
        let is_unnamed = |internal: &&str| !self.0.iter().any(|topic| topic == internal);
        INTERNAL_TOPICS.into_iter().filter(is_unnamed).collect()
    }

    /// Returns what the client subscribes to.
    pub(crate) fn for_client(&self, protocol: GroupProtocol) -> Vec<String> {
        let translate = |topic: &String| match protocol {
            // The server matches whole names, where the client of the classic protocol searches in them.
            GroupProtocol::Consumer if is_pattern(topic) => format!("^.*({topic}).*"),
            _ => topic.clone(),
        };
        self.0.iter().map(translate).collect()
    }

    pub(crate) fn describe(&self, group: &str) -> String {
        format!("Kafka group {group:?}, topics {}", self.0.join(", "))
    }
}

fn is_pattern(topic: &str) -> bool {
    topic.starts_with('^') && !topic.contains('\0')
}
