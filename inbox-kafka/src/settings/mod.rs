//! Validates the user's librdkafka settings and applies our defaults.

pub(crate) mod subscription;

use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result};
use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;

/// Default and maximum for `message.timeout.ms`, which is how long the producer keeps trying to publish a message.
const MESSAGE_TIMEOUT_MS: u32 = 10_000;

pub(crate) struct ConsumerSettings {
    pub(crate) config: ClientConfig,
    pub(crate) commit_interval: Duration,
    /// The `max.poll.interval.ms` setting. We also use it to decide when another member's partition counts as stalled.
    pub(crate) max_poll_interval: Duration,
    pub(crate) protocol: GroupProtocol,
    pub(crate) offset_reset: OffsetReset,
}

/// The `group.protocol` setting.
#[derive(Debug, Clone, Copy)]
pub(crate) enum GroupProtocol {
    Classic,
    Consumer,
}

/// The `auto.offset.reset` setting: what to do when the group has no committed offset, or its offset is out of range.
#[derive(Debug, Clone, Copy)]
pub(crate) enum OffsetReset {
    Earliest,
    Error,
}

/// Returns a copy of `config` that authenticates with OAuth tokens, or an error if a setting conflicts with that.
pub(crate) fn with_oauth(config: &ClientConfig) -> Result<ClientConfig> {
    let mut settings = Settings(config.clone());
    let consequence = "bypasses the OAuth token function";
    settings.restrict("security.protocol", &["sasl_ssl", "sasl_plaintext"], consequence)?;
    settings.restrict("sasl.mechanism", &["OAUTHBEARER"], consequence)?;
    settings.check("sasl.oauthbearer.method", |value| value == "default", consequence)?;
    settings.check(
        "sasl.oauthbearer.extensions",
        |_| false,
        "is not sent with tokens from a function, because the rdkafka crate does not support that (if the server \
         needs it, use `new` with `sasl.oauthbearer.method=oidc`)",
    )?;
    Ok(settings.0)
}

pub(crate) fn for_consumer(config: &ClientConfig) -> Result<ConsumerSettings> {
    let mut settings = Settings::new(config)?;
    settings.require("group.id", "the name of the consumer group")?;
    for name in ["enable.auto.commit", "enable.auto.offset.store"] {
        settings.restrict(name, &["false"], "commits messages before they are processed")?;
    }
    settings.restrict(
        "isolation.level",
        &["read_committed"],
        "delivers messages of aborted transactions",
    )?;
    settings.restrict(
        "auto.offset.reset",
        &["earliest", "smallest", "beginning", "error"],
        "skips messages whenever a partition has no valid offset (to start at the end once, run \
         `kafka-consumer-groups.sh --reset-offsets --to-latest`)",
    )?;
    // librdkafka skips checksums by default, and would deliver messages that were corrupted on disk or in transit.
    settings.set_default("check.crcs", "true");
    if settings.is("check.crcs", &["false", "f", "0"]) {
        tracing::warn!(
            code = "kafka_checksums_disabled",
            help = "Remove the setting, so that the client verifies checksums.",
            "the Kafka setting `check.crcs=false` lets corrupted messages reach the handler"
        );
    }
    // By default, librdkafka prefetches 100,000 messages, then stops fetching for a second even if its queue runs
    // empty. Prefetch less, and resume sooner.
    settings.set_default("queued.min.messages", "10000");
    settings.set_default("fetch.queue.backoff.ms", "10");
    // A Kafka node serves a client's fetch requests one at a time. By default, a request for idle partitions waits 500
    // ms for new messages, and the request for busy partitions is stuck behind it. Shorten that wait.
    settings.set_default("fetch.wait.max.ms", "100");

    let interval = config.get("auto.commit.interval.ms").unwrap_or("500").parse();
    let interval = interval.map_err(|_| invalid("set `auto.commit.interval.ms` to a number of milliseconds".into()))?;
    // A non-numeric value needs no error here, because librdkafka rejects it when the client is created.
    let max_poll_interval = config.get("max.poll.interval.ms").and_then(|text| text.parse().ok());
    let is_new_protocol = settings.is("group.protocol", &["consumer"]);
    let stops_at_gaps = settings.is("auto.offset.reset", &["error"]);
    Ok(ConsumerSettings {
        config: settings.0,
        commit_interval: Duration::from_millis(interval),
        max_poll_interval: Duration::from_millis(max_poll_interval.unwrap_or(300_000)),
        protocol: if is_new_protocol {
            GroupProtocol::Consumer
        } else {
            GroupProtocol::Classic
        },
        offset_reset: if stops_at_gaps {
            OffsetReset::Error
        } else {
            OffsetReset::Earliest
        },
    })
}

/// Derives the settings for an auxiliary client that does not join the group.
pub(crate) fn for_non_member(consumer: &ClientConfig) -> ClientConfig {
    let mut config = consumer.clone();
    // Silence the auxiliary client's logs, which would duplicate the consuming client's.
    config.set_log_level(RDKafkaLogLevel::Emerg).remove("debug");
    config
}

/// Derives the settings for the client that checks whether the server supports `group.protocol=consumer`.
pub(crate) fn for_protocol_check(consumer: &ClientConfig) -> ClientConfig {
    let mut config = for_non_member(consumer);
    // Ask for an assignor that no server has, so that the client is rejected before it can cause a rebalance.
    config
        .set("group.remote.assignor", "inbox-protocol-check")
        .set("statistics.interval.ms", "100")
        .remove("group.instance.id");
    config
}

/// Derives the settings for the log reader, which reads short offset ranges without joining the group.
pub(crate) fn for_reader(consumer: &ClientConfig) -> ClientConfig {
    let mut settings = Settings(for_non_member(consumer));
    for (name, value) in [
        // Read exactly the requested offsets from the partition leader, or fail.
        ("auto.offset.reset", "error"),
        ("allow.auto.create.topics", "false"),
        ("client.rack", ""),
        // Stop at the end of the partition instead of waiting for new messages.
        ("enable.partition.eof", "true"),
        ("fetch.wait.max.ms", "0"),
        ("fetch.error.backoff.ms", "50"),
        // Prefetch as little as possible, because most reads are for a single message. Larger messages remain readable,
        // because Kafka returns at least one record batch even if it exceeds the size limit.
        ("max.partition.fetch.bytes", "65536"),
        ("queued.min.messages", "1"),
        ("fetch.queue.backoff.ms", "1"),
    ] {
        settings.replace(name, value);
    }
    settings.0
}

pub(crate) fn for_producer(config: &ClientConfig) -> Result<ClientConfig> {
    let mut settings = Settings::new(config)?;
    settings.restrict("acks", &["all", "-1"], "loses confirmed messages when a node fails")?;
    settings.restrict("delivery.report.only.error", &["false"], "hides the confirmations")?;
    settings.check(
        "transactional.id",
        |_| false,
        "needs Kafka transactions, which the outbox does not use",
    )?;
    settings.check(
        "message.timeout.ms",
        |value| matches!(value.parse(), Ok(1..=MESSAGE_TIMEOUT_MS)),
        "queues up duplicates during an outage, because the outbox itself retries after 10 seconds",
    )?;
    settings.set_default("message.timeout.ms", &MESSAGE_TIMEOUT_MS.to_string());
    settings.set_default("enable.idempotence", "true");
    // With librdkafka's default, publishing to a misspelled topic would create a topic that nobody reads.
    settings.set_default("allow.auto.create.topics", "false");
    // Map each key to the same partition as the Java producer does.
    settings.set_default("partitioner", "murmur2_random");
    // librdkafka waits `topic.metadata.propagation.max.ms` for an unknown topic to appear before it reports the topic
    // as missing. Keep that wait well below the message timeout. Otherwise the message would time out first, and we
    // would mistake the missing topic for an outage.
    let timeout = settings
        .entries("message.timeout.ms")
        .find_map(|(_, value)| value.parse().ok());
    let propagation = timeout.unwrap_or(MESSAGE_TIMEOUT_MS) / 5;
    settings.set_default("topic.metadata.propagation.max.ms", &propagation.to_string());
    // Remove consumer group settings, so that a consumer's config can be reused without librdkafka warning about them.
    for name in ["group.id", "group.instance.id", "group.protocol"] {
        settings.0.remove(name);
    }
    Ok(settings.0)
}

struct Settings(ClientConfig);

impl Settings {
    fn new(config: &ClientConfig) -> Result<Self> {
        let mut settings = Self(config.clone());
        settings.require(
            "bootstrap.servers",
            "the addresses of the cluster, such as `localhost:9092`",
        )?;
        // By default, new topics and partitions go unnoticed for five minutes.
        settings.set_default("topic.metadata.refresh.interval.ms", "30000");
        // rdkafka defaults to the `Error` level when the `log` crate has no logger. That would hide the warning that
        // retention deleted unread messages.
        if matches!(config.log_level, RDKafkaLogLevel::Error) {
            settings.0.set_log_level(RDKafkaLogLevel::Warning);
        }
        Ok(settings)
    }

    /// Returns the config entries for the setting `name`, including those that use one of its librdkafka aliases.
    fn entries(&self, name: &str) -> impl Iterator<Item = (&str, &str)> {
        let entries = self.0.config_map().into_iter();
        entries.filter(move |(other, _)| canonical(other) == canonical(name))
    }

    fn is(&self, name: &str, values: &[&str]) -> bool {
        let is_listed = |value: &str| values.iter().any(|candidate| candidate.eq_ignore_ascii_case(value));
        self.entries(name).any(|(_, value)| is_listed(value))
    }

    fn set_default(&mut self, name: &str, default: &str) {
        if self.entries(name).next().is_none() {
            self.0.set(name, default);
        }
    }

    fn replace(&mut self, name: &str, value: &str) {
        let aliases: Vec<String> = self.entries(name).map(|(alias, _)| alias.into()).collect();
        for alias in aliases {
            self.0.remove(&alias);
        }
        self.0.set(name, value);
    }

    fn require(&self, name: &str, meaning: &str) -> Result<()> {
        if self.entries(name).any(|(_, value)| !value.trim().is_empty()) {
            return Ok(());
        }
        Err(invalid(format!(
            "the Kafka setting `{name}` is missing; set it to {meaning}"
        )))
    }

    fn check(&self, name: &str, is_safe: impl Fn(&str) -> bool, consequence: &str) -> Result<()> {
        match self.entries(name).find(|(_, value)| !is_safe(value)) {
            Some((name, value)) => Err(invalid(format!(
                "the Kafka setting `{name}={value}` {consequence}; remove it"
            ))),
            None => Ok(()),
        }
    }

    /// Rejects any value of the setting that is not in `safe`, and defaults it to `safe[0]`.
    fn restrict(&mut self, name: &str, safe: &[&str], consequence: &str) -> Result<()> {
        self.set_default(name, safe[0]);
        self.check(
            name,
            |value| safe.iter().any(|safe| safe.eq_ignore_ascii_case(value)),
            consequence,
        )
    }
}

fn canonical(name: &str) -> &str {
    match name.strip_prefix("topic.").unwrap_or(name) {
        "metadata.broker.list" => "bootstrap.servers",
        "sasl.mechanisms" => "sasl.mechanism",
        "fetch.message.max.bytes" => "max.partition.fetch.bytes",
        "request.required.acks" => "acks",
        "delivery.timeout.ms" => "message.timeout.ms",
        // The `topic.` prefix is normally just an alias, but `topic.enable.auto.commit` is a separate setting. Keep its
        // prefix. Otherwise a user who sets it would seem to have set `enable.auto.commit`, and we would not apply our
        // default for that.
        "enable.auto.commit" => name,
        other => other,
    }
}

fn invalid(text: String) -> Error {
    Error::new(ErrorKind::InvalidInput, text)
}
