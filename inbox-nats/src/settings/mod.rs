//! Detects consumer and stream settings that make JetStream drop or alter messages. Only [`streams`] does I/O.

pub(crate) mod streams;

use std::time::Duration;

use async_nats::jetstream::consumer::{AckPolicy, Info};
use serde_json::Value;

/// Returns why the inbox cannot use this consumer, or `None` if its settings are acceptable.
pub(crate) fn unsuitable(info: &Info) -> Option<String> {
    let problem = if info.config.ack_policy != AckPolicy::Explicit {
        "does not require an acknowledgement for each message; create one with `AckPolicy::Explicit`"
    } else if info.config.headers_only {
        "delivers headers without payloads; create one without `headers_only`"
    } else {
        return None;
    };
    Some(format!(
        "the consumer {} of stream {} {problem}",
        info.name, info.stream_name
    ))
}

/// Returns a warning for each setting of a consumer that can lose messages.
pub(crate) fn consumer_warnings(info: &Info) -> impl Iterator<Item = &'static str> {
    let warnings = [
        (
            info.config.max_deliver > 0,
            "the server drops messages after `max_deliver` deliveries, even after crashes; set it to -1",
        ),
        (
            info.config.inactive_threshold > Duration::ZERO,
            "the server deletes the consumer and its position after an outage of `inactive_threshold`; create a \
             durable one without it",
        ),
    ];
    warnings
        .into_iter()
        .filter_map(|(applies, text)| applies.then_some(text))
}

/// Returns a warning for each stream setting that can lose confirmed messages. `info` is the raw JSON response, because
/// the async-nats types lack newer settings.
///
/// We do not warn about `max_age`, because applications that purge old inbox records need it. Without it, the stream
/// could redeliver a message after its record was purged, and the message would be processed twice.
pub(crate) fn stream_warnings(info: &Value) -> impl Iterator<Item = &'static str> + use<> {
    let config = &info["config"];
    let is_limited = |name: &str| config[name].as_i64() > Some(0);
    let discards_old = config["discard"] != "new";
    let is_interest = config["retention"] == "interest";
    let has_consumers = info["state"]["consumer_count"] != 0;
    let warnings = [
        (
            is_limited("max_msgs") && discards_old,
            "at `max_msgs`, the stream drops its oldest messages, even unread ones; set `discard` to `new`",
        ),
        (
            is_limited("max_bytes") && discards_old,
            "at `max_bytes`, the stream drops its oldest messages, even unread ones; set `discard` to `new`",
        ),
        (
            is_limited("max_msgs_per_subject") && (discards_old || config["discard_new_per_subject"] != true),
            "at `max_msgs_per_subject`, the stream drops a subject's oldest messages, even unread ones; set `discard` \
             to `new`, and `discard_new_per_subject`",
        ),
        (
            is_interest && !has_consumers,
            "the stream drops all messages, because its `retention` is `interest` and it has no consumer; create the \
             consumers first",
        ),
        (
            is_interest && has_consumers,
            "the stream drops messages whose subject no consumer reads, because its `retention` is `interest`; make \
             sure that each subject has one, or use `limits`",
        ),
        (
            config["storage"] == "memory",
            "the stream loses its messages when its servers stop, because its `storage` is `memory`; use `file`",
        ),
        (
            config["persist_mode"] == "async",
            "a crash loses confirmed messages, because the stream's `persist_mode` is `async`; use `default`",
        ),
    ];
    warnings
        .into_iter()
        .filter_map(|(applies, text)| applies.then_some(text))
}
