//! The meaning of the client's errors, by code.

use inbox_core::{Error, ErrorKind};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

/// Returns whether an error is part of normal operation, such as a rebalance or the restart of one node.
pub(crate) fn is_routine(error: &KafkaError) -> bool {
    matches!(error, KafkaError::PartitionEOF(_))
        || matches!(
            error.rdkafka_error_code(),
            Some(Code::BrokerTransportFailure | Code::RebalanceInProgress | Code::IllegalGeneration)
        )
}

pub(crate) fn is_outage(error: &KafkaError) -> bool {
    error.rdkafka_error_code() == Some(Code::AllBrokersDown)
}

pub(crate) fn concerns_one_topic(error: &KafkaError) -> bool {
    matches!(
        error.rdkafka_error_code(),
        Some(Code::UnknownTopicOrPartition | Code::TopicAuthorizationFailed)
    )
}

pub(crate) fn of_settings(error: KafkaError) -> Error {
    let problem = match error {
        // The error's own text includes the value, which may be a password.
        KafkaError::ClientConfig(_, problem, name, _) => format!("`{name}`: {problem}"),
        other => other.to_string(),
    };
    let hint = if cfg!(feature = "tls") {
        ""
    } else {
        " (TLS and SCRAM need the feature `kafka-tls`, or `tls` of inbox-kafka)"
    };
    Error::new(
        ErrorKind::InvalidInput,
        format!("correct the Kafka settings{hint}: {problem}"),
    )
}

/// Once the client `has_joined` its group, its settings are known to work. A node that refuses it may be restarting.
pub(crate) fn of_consumer(error: &KafkaError, reason: &str, has_joined: bool) -> Error {
    let at_first = |kind| if has_joined { ErrorKind::Unavailable } else { kind };
    let code = match error {
        KafkaError::MessageConsumptionFatal(_) => Code::Fatal,
        _ => error.rdkafka_error_code().unwrap_or(Code::Unknown),
    };
    let (kind, remedy) = match code {
        Code::Fatal => (ErrorKind::Broker, "remove the cause and start the consumer again"),
        // The client would continue after these messages, and the next commit would lose them.
        Code::BadCompression | Code::BadMessage | Code::NotImplemented | Code::CriticalSystemResource => (
            ErrorKind::Broker,
            "repair the partition, or move the group's offset past the unreadable messages",
        ),
        Code::AutoOffsetReset => (
            ErrorKind::Broker,
            "set the group's offsets, or remove `auto.offset.reset`",
        ),
        Code::Authentication | Code::SaslAuthenticationFailed | Code::SSL => {
            (at_first(ErrorKind::Denied), "check the credentials and certificates")
        }
        Code::TopicAuthorizationFailed | Code::GroupAuthorizationFailed => (
            at_first(ErrorKind::Denied),
            "give the user the permission `Read` on the topics and the group",
        ),
        Code::InconsistentGroupProtocol | Code::InvalidSessionTimeout | Code::InvalidGroupId => (
            at_first(ErrorKind::InvalidInput),
            "use group settings that the server and the other members accept",
        ),
        Code::UnknownTopicOrPartition | Code::UnknownTopic => (ErrorKind::Unavailable, "create the topic"),
        _ => (
            ErrorKind::Unavailable,
            "if this lasts, check the cluster and `bootstrap.servers`",
        ),
    };
    Error::new(kind, format!("cannot consume from Kafka: {reason}; {remedy}")).with_source(error.clone())
}

pub(crate) fn of_commit(error: KafkaError) -> Error {
    let text = "cannot commit offsets to Kafka; if this lasts, check the group's coordinator";
    Error::new(ErrorKind::Unavailable, text).with_source(error)
}

pub(crate) fn of_producer(error: KafkaError, topic: &str) -> Error {
    let (kind, remedy) = match error.rdkafka_error_code().unwrap_or(Code::Unknown) {
        Code::MessageSizeTooLarge | Code::MessageBatchTooLarge => (
            ErrorKind::InvalidInput,
            "the message is too large; raise `message.max.bytes` of the client and `max.message.bytes` of the topic",
        ),
        Code::UnknownTopicOrPartition | Code::UnknownTopic | Code::InvalidTopic => {
            (ErrorKind::InvalidInput, "there is no such topic; create it")
        }
        Code::InvalidRecord => (
            ErrorKind::InvalidInput,
            "the topic does not accept the message; if it is compacted, send messages with a key",
        ),
        Code::TopicAuthorizationFailed | Code::ClusterAuthorizationFailed => {
            (ErrorKind::Denied, "give the user the permission `Write` on it")
        }
        _ => (
            ErrorKind::Unavailable,
            "there is no confirmation; if this lasts, check the cluster and the client's settings",
        ),
    };
    Error::new(kind, format!("cannot publish to the Kafka topic {topic}: {remedy}")).with_source(error)
}
