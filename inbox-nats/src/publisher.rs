//! [`JetStreamPublisher`], which publishes the messages of an outbox.

use std::collections::HashMap;
use std::error::Error as _;
use std::time::Duration;

use async_nats::connection::State;
use async_nats::header::NATS_MESSAGE_ID;
use async_nats::jetstream::context::{GetStreamByNameErrorKind, PublishError, PublishErrorKind};
use async_nats::jetstream::message::StreamMessage;
use async_nats::jetstream::publish::PublishAck;
use async_nats::jetstream::stream::RawMessageErrorKind;
use async_nats::jetstream::{self, Context, ErrorCode};
use async_nats::{HeaderMap, HeaderName, HeaderValue};
use async_trait::async_trait;
use futures_util::future::join_all;
use inbox_consumer::Publisher;
use inbox_core::{BoxError, Error, ErrorKind, Message, Result};
use tokio::time::{sleep, timeout};

/// The server closes the connection if a line of the protocol exceeds 4,096 bytes.
const MAX_SUBJECT: usize = 3_900;

/// How long to wait before asking again whether a subject has a stream.
const SECOND_LOOK: Duration = Duration::from_secs(1);

/// The time limit for finding out whether a subject has a stream.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);

/// The server's errors that concern one message, and that waiting does not cure.
const REJECTIONS: [ErrorCode; 10] = [
    ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM,
    ErrorCode::STREAM_HEADER_EXCEEDS_MAXIMUM,
    ErrorCode::STREAM_NOT_MATCH,
    ErrorCode::STREAM_WRONG_LAST_MESSAGE_ID,
    ErrorCode::STREAM_WRONG_LAST_SEQUENCE,
    ErrorCode::STREAM_WRONG_LAST_SEQUENCE_CONSTANT,
    ErrorCode::STREAM_SEALED,
    ErrorCode::STREAM_ROLLUP_FAILED,
    ErrorCode::MESSAGE_TTL_INVALID,
    ErrorCode::MESSAGE_TTL_DISABLED,
];

/// Publishes the messages of an outbox to JetStream, with their ids in the header `Nats-Msg-Id`.
///
/// A message becomes a dead letter if no stream has its subject, if it is too large, or if a header is not one line of
/// text. A stream that is full or has no leader counts as an outage.
///
/// Ids must be unique in the whole stream, because it drops a message that has the id of a recent one.
///
/// The NATS user needs permission to publish to the subjects, `$JS.API.STREAM.NAMES` and `$JS.API.STREAM.MSG.GET.*`, and
/// to subscribe to `_INBOX.>`.
#[derive(Debug, Clone)]
pub struct JetStreamPublisher {
    context: Context,
}

/// Why the server has not confirmed a message.
enum Failure {
    /// Either no stream has the subject, or the stream is unavailable.
    Unanswered,
    Other(Error),
}

impl JetStreamPublisher {
    /// Creates a publisher. It waits for each confirmation as long as the context's timeout, which is 5 s by default.
    pub const fn new(context: Context) -> Self {
        Self { context }
    }

    async fn send(&self, message: &Message, is_connected: bool) -> Result<(), Failure> {
        check_subject(&message.subject).map_err(Failure::Other)?;
        let headers = headers(message).map_err(Failure::Other)?;
        // Before its first connection, the client only guesses the server's limit on the size.
        if !is_connected {
            return Err(Failure::Other(unavailable(
                "the client is not connected to a NATS server".into(),
            )));
        }
        let sent = self
            .context
            .publish_with_headers(message.subject.clone(), headers, message.payload.clone().into());
        let ack = sent.await?.await?;
        if ack.duplicate {
            Box::pin(self.check_duplicate(message, &ack))
                .await
                .map_err(Failure::Other)?;
        }
        Ok(())
    }

    /// The server compares only ids, so it also drops a different message that has the id of a recent one.
    async fn check_duplicate(&self, message: &Message, ack: &PublishAck) -> Result<()> {
        if ack.sequence == 0 {
            return Err(unavailable(
                "the cluster knows the id of the message, but has not stored it yet".into(),
            ));
        }
        let first = timeout(LOOKUP_TIMEOUT, self.find(ack)).await;
        match first.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(Some(first)) if first.subject.as_str() != message.subject || first.payload != message.payload => {
                Err(rejected(format!(
                    "a different message on {} has the same id, so the stream {} drops this one; send it again with an \
                     id of its own",
                    first.subject, ack.stream
                )))
            }
            Ok(_) => Ok(()),
            Err(cause) => Err(unavailable(format!(
                "cannot compare the message with the one that has its id; if this repeats, check that this user may \
                 publish to $JS.API.STREAM.MSG.GET.{}",
                ack.stream
            ))
            .with_source(cause)),
        }
    }

    /// Returns the message that `ack` refers to. A work queue has often deleted it by now.
    async fn find(&self, ack: &PublishAck) -> Result<Option<StreamMessage>, BoxError> {
        let stream = self.context.get_stream_no_info(&ack.stream).await?;
        match stream.get_raw_message(ack.sequence).await {
            Err(error) if error.kind() == RawMessageErrorKind::NoMessageFound => Ok(None),
            found => Ok(Some(found?)),
        }
    }

    /// Asks twice, because a server that is starting answers before it has loaded its streams.
    async fn has_no_stream(&self, subject: &str) -> bool {
        let is_missing = async || {
            let found = self.context.stream_by_subject(subject).await;
            found.is_err_and(|error| error.kind() == GetStreamByNameErrorKind::NotFound)
        };
        if !is_missing().await {
            return false;
        }
        sleep(SECOND_LOOK).await;
        is_missing().await
    }

    async fn explain_silence(&self, subject: &str) -> Error {
        if timeout(LOOKUP_TIMEOUT, self.has_no_stream(subject)).await == Ok(true) {
            rejected(format!(
                "no stream has the subject {subject}; add it to a stream, and retry the message"
            ))
        } else {
            unavailable(format!(
                "the stream for {subject} does not answer; if this repeats, check that this user may publish to it"
            ))
        }
    }
}

#[async_trait]
impl Publisher for JetStreamPublisher {
    async fn publish(&self, messages: &[&Message]) -> Vec<Result<()>> {
        let is_connected = self.context.client().connection_state() == State::Connected;
        let results = join_all(messages.iter().map(|message| self.send(message, is_connected))).await;
        let mut lookups = HashMap::new();
        for (message, result) in messages.iter().zip(&results) {
            if matches!(result, Err(Failure::Unanswered)) {
                let subject = &message.subject;
                lookups.insert(subject, async move { (subject, self.explain_silence(subject).await) });
            }
        }
        let explained: HashMap<&String, Error> = join_all(lookups.into_values()).await.into_iter().collect();
        let results = messages.iter().zip(results).map(|(message, result)| match result {
            Ok(()) => Ok(()),
            Err(Failure::Unanswered) => Err(explained[&message.subject].clone()),
            Err(Failure::Other(error)) => Err(error),
        });
        results.collect()
    }
}

impl From<PublishError> for Failure {
    fn from(error: PublishError) -> Self {
        let answer = error
            .source()
            .and_then(|source| source.downcast_ref::<jetstream::Error>());
        let is_rejected = match error.kind() {
            // A plain subscriber of the subject turns "no responders" into a timeout.
            PublishErrorKind::StreamNotFound | PublishErrorKind::TimedOut => return Self::Unanswered,
            PublishErrorKind::MaxPayloadExceeded => true,
            _ => answer.is_some_and(|answer| REJECTIONS.contains(&answer.error_code())),
        };
        let explained = if is_rejected {
            rejected("JetStream rejects the message; correct it or the server's limits, and retry it".into())
        } else {
            unavailable("JetStream did not confirm the message".into())
        };
        Self::Other(explained.with_source(error))
    }
}

fn check_subject(subject: &str) -> Result<()> {
    let problem = if subject.len() > MAX_SUBJECT {
        "use at most 3,900 bytes"
    } else if subject.starts_with("$JS.") || subject.starts_with("$SYS.") {
        "it is a command to the server; use a subject of a stream"
    } else if subject.contains(|c: char| c == ' ' || c.is_control())
        || subject.split('.').any(|token| matches!(token, "" | "*" | ">"))
    {
        "use names separated by dots, without spaces or wildcards"
    } else {
        return Ok(());
    };
    Err(Error::invalid("subject", subject, problem))
}

fn headers(message: &Message) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in message
        .headers
        .iter()
        .filter(|(name, _)| !name.eq_ignore_ascii_case("Nats-Msg-Id"))
    {
        let value = std::str::from_utf8(value)
            .ok()
            .and_then(|text| text.parse::<HeaderValue>().ok());
        let (Some(name), Some(value)) = (name.parse::<HeaderName>().ok().filter(|_| !name.is_empty()), value) else {
            let advice = "NATS needs a name without spaces or colons, and one line of text as its value";
            return Err(Error::invalid("header", name, advice));
        };
        headers.append(name, value);
    }
    // Receivers trim headers, which could give two messages the same id. The UUID stands for the exact text.
    let id = &message.original_id;
    if id.trim() == id && !id.contains(char::is_control) {
        headers.insert(NATS_MESSAGE_ID, id.as_str());
    } else {
        headers.insert(NATS_MESSAGE_ID, message.id.to_string().as_str());
    }
    Ok(headers)
}

fn rejected(text: String) -> Error {
    Error::new(ErrorKind::InvalidInput, text)
}

fn unavailable(text: String) -> Error {
    Error::new(ErrorKind::Unavailable, text)
}
