//! The JetStream settings that can lose messages, and the warning for each.

/// A consumer setting that can lose messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ConsumerRisk {
    MaxDeliver,
    InactiveThreshold,
}

impl ConsumerRisk {
    pub(crate) fn warn(self, stream: &str, consumer: &str) {
        match self {
            Self::MaxDeliver => tracing::warn!(
                code = "jetstream_max_deliver",
                stream,
                consumer,
                "the server drops messages after `max_deliver` deliveries, even after crashes; set it to -1"
            ),
            Self::InactiveThreshold => tracing::warn!(
                code = "jetstream_inactive_threshold",
                stream,
                consumer,
                "the server deletes the consumer and its position after an outage of `inactive_threshold`; create a \
             durable one without it"
            ),
        }
    }
}

/// A stream setting that can lose confirmed messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum StreamRisk {
    MaxMessages,
    MaxBytes,
    MaxMessagesPerSubject,
    InterestWithoutConsumers,
    InterestRetention,
    MemoryStorage,
    AsyncPersistence,
}

impl StreamRisk {
    pub(crate) fn warn(self, stream: &str) {
        match self {
            Self::MaxMessages => tracing::warn!(
                code = "jetstream_max_msgs",
                stream,
                "at `max_msgs`, the stream drops its oldest messages, even unread ones; set `discard` to `new`"
            ),
            Self::MaxBytes => tracing::warn!(
                code = "jetstream_max_bytes",
                stream,
                "at `max_bytes`, the stream drops its oldest messages, even unread ones; set `discard` to `new`"
            ),
            Self::MaxMessagesPerSubject => tracing::warn!(
                code = "jetstream_max_msgs_per_subject",
                stream,
                "at `max_msgs_per_subject`, the stream drops a subject's oldest messages, even unread ones; set `discard` \
             to `new`, and `discard_new_per_subject`"
            ),
            Self::InterestWithoutConsumers => tracing::warn!(
                code = "jetstream_interest_no_consumers",
                stream,
                "the stream drops all messages, because its `retention` is `interest` and it has no consumer; create the \
             consumers first"
            ),
            Self::InterestRetention => tracing::warn!(
                code = "jetstream_interest_retention",
                stream,
                "the stream drops messages whose subject no consumer reads, because its `retention` is `interest`; make \
             sure that each subject has one, or use `limits`"
            ),
            Self::MemoryStorage => tracing::warn!(
                code = "jetstream_memory_storage",
                stream,
                "the stream loses its messages when its servers stop, because its `storage` is `memory`; use `file`"
            ),
            Self::AsyncPersistence => tracing::warn!(
                code = "jetstream_async_persistence",
                stream,
                "a crash loses confirmed messages, because the stream's `persist_mode` is `async`; use `default`"
            ),
        }
    }
}
