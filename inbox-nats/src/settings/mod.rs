//! Detects consumer and stream settings that make JetStream drop or alter messages. Only [`streams`] does I/O.

mod risks;
pub(crate) mod streams;

use std::time::Duration;

use async_nats::jetstream::consumer::{AckPolicy, Info};
use inbox_consumer::broker::MIN_DELIVERY_LIMIT;
use serde_json::Value;

pub(crate) use self::risks::{ConsumerRisk, StreamRisk};

/// Returns why the inbox cannot use this consumer, or `None` if its settings are acceptable.
pub(crate) fn unsuitable(info: &Info) -> Option<String> {
    let problem = if info.config.ack_policy != AckPolicy::Explicit {
        "does not require an acknowledgement for each message; create one with `AckPolicy::Explicit`"
    } else if info.config.headers_only {
        "delivers headers without payloads; create one without `headers_only`"
    } else if !info.config.priority_groups.is_empty() {
        "delivers only to clients that join a priority group; remove `priority_groups` and `priority_policy`"
    } else if (1..MIN_DELIVERY_LIMIT.into()).contains(&info.config.max_deliver) {
        &format!(
            "drops a message after {} deliveries, so restarts and crashes would lose messages that never ran; set \
             `max_deliver` to -1, or at least to {MIN_DELIVERY_LIMIT}",
            info.config.max_deliver
        )
    } else {
        return None;
    };
    Some(format!(
        "the consumer {} of stream {} {problem}",
        info.name, info.stream_name
    ))
}

/// Returns a warning for each setting of a consumer that can lose messages.
pub(crate) fn consumer_warnings(info: &Info) -> impl Iterator<Item = ConsumerRisk> {
    let warnings = [
        (info.config.max_deliver > 0, ConsumerRisk::MaxDeliver),
        (
            info.config.inactive_threshold > Duration::ZERO,
            ConsumerRisk::InactiveThreshold,
        ),
    ];
    warnings
        .into_iter()
        .filter_map(|(applies, risk)| applies.then_some(risk))
}

/// Returns a warning for each stream setting that can lose confirmed messages. `info` is the raw JSON response, because
/// the async-nats types lack newer settings.
///
/// We do not warn about `max_age`, because applications that purge old inbox records need it. Without it, the stream
/// could redeliver a message after its record was purged, and the message would be processed twice.
pub(crate) fn stream_warnings(info: &Value) -> impl Iterator<Item = StreamRisk> + use<> {
    let config = &info["config"];
    let is_limited = |name: &str| config[name].as_i64() > Some(0);
    let discards_old = config["discard"] != "new";
    let is_interest = config["retention"] == "interest";
    let has_consumers = info["state"]["consumer_count"] != 0;
    let warnings = [
        (is_limited("max_msgs") && discards_old, StreamRisk::MaxMessages),
        (is_limited("max_bytes") && discards_old, StreamRisk::MaxBytes),
        (
            is_limited("max_msgs_per_subject") && (discards_old || config["discard_new_per_subject"] != true),
            StreamRisk::MaxMessagesPerSubject,
        ),
        (config["allow_msg_ttl"] == true, StreamRisk::MessageTtl),
        (config["allow_rollup_hdrs"] == true, StreamRisk::Rollups),
        (is_interest && !has_consumers, StreamRisk::InterestWithoutConsumers),
        (is_interest && has_consumers, StreamRisk::InterestRetention),
        (config["storage"] == "memory", StreamRisk::MemoryStorage),
        (config["persist_mode"] == "async", StreamRisk::AsyncPersistence),
    ];
    warnings
        .into_iter()
        .filter_map(|(applies, risk)| applies.then_some(risk))
}
