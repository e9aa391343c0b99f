//! [`DurableInfo`] interprets the server's consumer info response. Does no I/O.

use inbox_core::input::matches_pattern;
use serde_json::{Value, json};

/// The JetStream API level of nats-server 2.14, the first version that can reset a consumer.
const RESET_API_LEVEL: u32 = 4;

/// A snapshot of a durable consumer's configuration and state.
#[derive(Debug, Clone)]
pub(super) struct DurableInfo {
    /// The raw JSON response. The async-nats types lack newer settings.
    info: Value,
}

/// Returns why this consumer config rules out checkpoints, if it does.
///
/// A [checkpoint](inbox_core::Checkpoint) follows the consumer's
/// [ack floor](inbox_consumer::broker::LogProgress::floor). The consumer must therefore be durable, and its ack floor
/// must never skip an unacked message.
pub(super) fn unsupported_setting(config: &Value) -> Option<&'static str> {
    if config["durable_name"].as_str().is_none_or(str::is_empty) {
        Some("the consumer is ephemeral; give it a `durable_name`")
    } else if config["max_deliver"].as_i64() > Some(0) {
        Some("messages that have used up `max_deliver` look acknowledged; set that to -1")
    } else if config["deliver_policy"] == "last_per_subject" {
        Some("messages that `last_per_subject` leaves out look acknowledged")
    } else if config["replay_policy"] == "original" {
        Some("a message that the `replay_policy` delays looks acknowledged; use `instant`")
    } else {
        None
    }
}

impl DurableInfo {
    pub(super) const fn new(info: Value) -> Self {
        Self { info }
    }

    pub(super) fn config(&self) -> &Value {
        &self.info["config"]
    }

    pub(super) fn created(&self) -> &str {
        self.info["created"].as_str().unwrap_or_default()
    }

    fn number(&self, pointer: &str) -> u64 {
        self.info.pointer(pointer).and_then(Value::as_u64).unwrap_or(0)
    }

    /// Returns the number of deliveries to all clients since the consumer was created or reset.
    pub(super) fn deliveries(&self) -> u64 {
        self.number("/delivered/consumer_seq")
    }

    pub(super) fn delivered_until(&self) -> u64 {
        self.number("/delivered/stream_seq")
            .max(self.number("/ack_floor/stream_seq"))
            + 1
    }

    pub(super) fn floor(&self) -> u64 {
        // If nothing is unacked, everything up to the last delivered position is done. We prefer that position, because
        // the server's ack floor can be lower. It lags behind the start position of a new consumer, and behind messages
        // that the filter excludes.
        if self.info["num_ack_pending"] == 0 {
            self.delivered_until()
        } else {
            self.number("/ack_floor/stream_seq") + 1
        }
    }

    /// Returns the configured start sequence, or `None` if the deliver policy does not specify one.
    pub(super) fn start(&self) -> Option<u64> {
        match self.config()["deliver_policy"].as_str() {
            Some("all") => Some(1),
            _ => self.config()["opt_start_seq"].as_u64(),
        }
    }

    /// Returns a stream sequence below which nothing was ever delivered to any client, if known. `first_ever_position`
    /// is the sequence of the consumer's very first delivery, if this client received it.
    pub(super) fn first_delivery(&self, first_ever_position: Option<u64>) -> Option<u64> {
        if self.deliveries() == 0 {
            Some(self.floor())
        } else {
            first_ever_position
        }
    }

    /// Returns the body of a message get request that begins at the consumer's configured start (a sequence or a time).
    /// Returns `None` if no start is configured.
    ///
    /// The request only serves to detect whether an operator has reset the consumer to another position. We therefore
    /// also return `None` if the server is too old to support resets.
    pub(super) fn configured_start_query(&self) -> Option<Value> {
        let by_time = || Some(json!({"start_time": self.config()["opt_start_time"].as_str()?}));
        let by_position = self.start().map(|start| json!({"seq": start}));
        by_position.or_else(by_time).filter(|_| self.can_be_reset())
    }

    pub(super) fn can_be_reset(&self) -> bool {
        let level = self.config()["metadata"]["_nats.level"].as_str();
        level.and_then(|level| level.parse().ok()) >= Some(RESET_API_LEVEL)
    }

    pub(super) fn filter(&self) -> Filter {
        let config = self.config();
        let multiple = config["filter_subjects"].as_array().into_iter().flatten();
        let subjects = multiple.chain([&config["filter_subject"]]).filter_map(Value::as_str);
        let mut subjects: Vec<String> = subjects
            .filter(|subject| !matches!(*subject, "" | ">"))
            .map(Into::into)
            .collect();
        subjects.sort_unstable();
        Filter(subjects)
    }

    /// Returns whether this response came from the consumer's leader. Other servers in a cluster return stale or empty
    /// state.
    pub(super) fn is_from_leader(&self, is_in_cluster: bool) -> bool {
        match self.info.get("cluster") {
            Some(cluster) => cluster["leader"].as_str().is_some_and(|leader| !leader.is_empty()),
            None => !is_in_cluster || self.delivered_until() > 1 || self.number("/num_pending") > 0,
        }
    }

    /// Returns whether one of the consumer's replicas is offline or has missed a heartbeat, in which case the stream
    /// may be electing a leader.
    pub(super) fn has_unreachable_replica(&self) -> bool {
        const HEARTBEAT_NANOS: u64 = 1_500_000_000;
        let mut replicas = self.info["cluster"]["replicas"].as_array().into_iter().flatten();
        replicas.any(|replica| replica["offline"] == true || replica["active"].as_u64() > Some(HEARTBEAT_NANOS))
    }
}

/// A consumer's filter subjects, sorted. An empty list matches all messages.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Filter(Vec<String>);

impl Filter {
    pub(super) fn describe(&self) -> String {
        self.0.join(" ")
    }

    /// Parses the output of [`describe`](Self::describe). Splitting on spaces is safe, because subjects cannot contain
    /// them.
    pub(super) fn parse(text: &str) -> Self {
        Self(text.split_terminator(' ').map(Into::into).collect())
    }

    /// Returns the filter's subject patterns, or the `>` wildcard if the filter is empty.
    pub(super) fn patterns(&self) -> impl Iterator<Item = &str> {
        let all = self.0.is_empty().then_some(">");
        self.0.iter().map(String::as_str).chain(all)
    }

    pub(super) fn selects(&self, subject: &str) -> bool {
        self.patterns().any(|pattern| matches_pattern(pattern, subject))
    }
}
