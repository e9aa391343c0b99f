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
                help = "Set `max_deliver` to -1.",
                "the JetStream consumer sets `max_deliver`, so the server drops a message after that many deliveries, \
                 even if crashes caused them"
            ),
            Self::InactiveThreshold => tracing::warn!(
                code = "jetstream_inactive_threshold",
                stream,
                consumer,
                help = "Create a durable consumer without this setting.",
                "the JetStream consumer sets `inactive_threshold`, so a long outage deletes the consumer and its \
                 position; messages could be missed"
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
    MessageTtl,
    Rollups,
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
                help = "Set the stream's `discard` to `new`, so that a full stream rejects new messages instead.",
                "the JetStream stream is configured to drop its oldest messages, even unread ones, when it reaches \
                 `max_msgs`"
            ),
            Self::MaxBytes => tracing::warn!(
                code = "jetstream_max_bytes",
                stream,
                help = "Set the stream's `discard` to `new`, so that a full stream rejects new messages instead.",
                "the JetStream stream is configured to drop its oldest messages, even unread ones, when it reaches \
                 `max_bytes`"
            ),
            Self::MaxMessagesPerSubject => tracing::warn!(
                code = "jetstream_max_msgs_per_subject",
                stream,
                help = "Set the stream's `discard` to `new`, and enable `discard_new_per_subject`.",
                "the JetStream stream is configured to drop a subject's oldest messages, even unread ones, when it \
                 reaches `max_msgs_per_subject`"
            ),
            Self::MessageTtl => tracing::warn!(
                code = "jetstream_msg_ttl",
                stream,
                help = "Make sure that producers set no `Nats-TTL` header, or one that outlasts your longest outage. \
                        The server cannot turn this setting off for an existing stream.",
                "the JetStream stream sets `allow_msg_ttl`, so it drops a message, even an unread one, when its TTL \
                 expires"
            ),
            Self::Rollups => tracing::warn!(
                code = "jetstream_rollups",
                stream,
                help = "Turn `allow_rollup_hdrs` off. If the stream's schedules or delete markers need it, make sure \
                        that producers set no `Nats-Rollup` header.",
                "the JetStream stream sets `allow_rollup_hdrs`, so one message can delete earlier ones, even unread \
                 ones"
            ),
            Self::InterestWithoutConsumers => tracing::warn!(
                code = "jetstream_interest_no_consumers",
                stream,
                help = "Create the consumers before you publish.",
                "the JetStream stream drops all messages, because its `retention` is `interest` and it has no consumer"
            ),
            Self::InterestRetention => tracing::warn!(
                code = "jetstream_interest_retention",
                stream,
                help = "Make sure that each subject has a consumer, or use `limits` retention.",
                "the JetStream stream's `retention` is `interest`, so it drops messages on any subject that no \
                 consumer reads"
            ),
            Self::MemoryStorage => tracing::warn!(
                code = "jetstream_memory_storage",
                stream,
                help = "Use `file` storage.",
                "the JetStream stream's `storage` is `memory`, so its messages will be lost if its servers stop"
            ),
            Self::AsyncPersistence => tracing::warn!(
                code = "jetstream_async_persistence",
                stream,
                help = "Use a stream whose `persist_mode` is `default`.",
                "the JetStream stream's `persist_mode` is `async`, so a server crash can lose confirmed messages"
            ),
        }
    }
}
