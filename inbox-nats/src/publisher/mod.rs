//! [`JetStreamPublisher`], which publishes the messages of an outbox.

mod duplicate;
mod positions;

use std::collections::HashMap;
use std::error::Error as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_nats::connection::State;
use async_nats::header::NATS_MESSAGE_ID;
use async_nats::jetstream::context::{
    GetStreamByNameError, GetStreamByNameErrorKind, PublishError, PublishErrorKind, RequestError, RequestErrorKind,
};
use async_nats::jetstream::{self, Context, ErrorCode};
use async_nats::{HeaderMap, HeaderName, HeaderValue};
use async_trait::async_trait;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use inbox_consumer::Publisher;
use inbox_core::{Error, ErrorKind, Message, Result};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use self::duplicate::SUBJECT_HEADER;
use self::positions::ConfirmedPositions;
use crate::connection::{API_TIMEOUT, Connection, RECHECK_DELAY, Reconnector, is_cluster_unavailable};
use crate::settings::streams::StreamMonitor;

/// The server closes the connection if a line of the protocol exceeds 4,096 bytes.
const MAX_SUBJECT: usize = 3_900;

/// How long the first message of a stream waits for the check of its settings, so that a short job also warns.
const FIRST_CHECK_WAIT: Duration = Duration::from_millis(500);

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
/// text. A stream that refuses messages or has no leader counts as an outage. So does a subject whose stream may be on
/// the other side of a leaf node.
///
/// **By default, a full stream drops its oldest messages and confirms new ones.** The publisher logs a warning for each
/// such setting. It logs an error if a stream's sequence goes back, as after a power cut without
/// `sync_interval: always`.
///
/// Ids must be unique in the whole stream, because it drops a message that has the id of a recent one. To recognize its
/// own copies, the publisher repeats the subject in the header `Inbox-Subject`.
///
/// The NATS user needs permission to publish to the subjects, `$JS.API.STREAM.NAMES` and `$JS.API.STREAM.MSG.GET.*`,
/// and to subscribe to `_INBOX.>`. The warnings need `$JS.API.STREAM.INFO.*`. If JetStream does not answer and
/// confirms no other message, the publisher makes the client reconnect.
#[derive(Debug, Clone)]
pub struct JetStreamPublisher {
    context: Context,
    /// Created at its first use, because the constructor is `const`.
    state: OnceLock<Arc<PublisherState>>,
}

#[derive(Debug, Default)]
struct PublisherState {
    /// The streams that have confirmed a message.
    streams: StreamMonitor,
    confirmations: AtomicU64,
    confirmed: ConfirmedPositions,
    reconnector: Reconnector,
}

/// Why the server has not confirmed a message.
enum Failure {
    /// Either no stream has the subject, or the stream is unavailable.
    NoResponse,
    Other(Error),
}

impl JetStreamPublisher {
    /// Creates a publisher. It waits for each confirmation as long as the context's timeout, which is 5 s by default.
    pub const fn new(context: Context) -> Self {
        Self {
            context,
            state: OnceLock::new(),
        }
    }

    fn state(&self) -> &PublisherState {
        self.state.get_or_init(Arc::default)
    }

    async fn send(&self, message: &Message, is_connected: bool) -> Result<(), Failure> {
        check_subject(&message.subject).map_err(Failure::Other)?;
        let headers = headers(message).map_err(Failure::Other)?;
        // Before its first connection, the client only guesses the server's limit on the size.
        if !is_connected {
            return Err(Failure::Other(unavailable(
                "the client is not connected to a NATS server; it stays so if it is drained or has reached its \
                 `max_reconnects`"
                    .into(),
            )));
        }
        let sent_at = Instant::now();
        let sent = self
            .context
            .publish_with_headers(message.subject.clone(), headers, message.payload.clone().into());
        let ack = sent.await?.await?;
        self.state().confirmations.fetch_add(1, Ordering::Relaxed);
        if let Some(check) = self.state().streams.record(&self.context, &ack.stream, &ack.domain) {
            let _ = Box::pin(timeout(FIRST_CHECK_WAIT, check)).await;
        }
        if ack.duplicate {
            Box::pin(duplicate::check(&self.context, message, &ack))
                .await
                .map_err(Failure::Other)?;
        } else {
            self.state().confirmed.record(ack, sent_at);
        }
        Ok(())
    }

    async fn diagnose_no_response(&self, subject: &str) -> Error {
        let mut is_missing = self.is_stream_missing(subject).await;
        if is_missing {
            sleep(RECHECK_DELAY).await;
            is_missing = self.is_stream_missing(subject).await;
        }
        if !is_missing {
            return unavailable(format!(
                "the stream for {subject} does not answer; if this repeats, check that this user may publish to it and \
                 to $JS.API.STREAM.NAMES, and subscribe to _INBOX.>"
            ));
        }
        if timeout(API_TIMEOUT, self.sees_all_streams()).await == Ok(true) {
            rejected(format!(
                "no stream has the subject {subject}; add it to a stream, and retry the message; if its stream is \
                 behind a leaf node whose connection is down, give this server a JetStream `domain`, so that messages wait"
            ))
        } else {
            unavailable(format!(
                "no stream of this JetStream has the subject {subject}, and none behind a leaf node answers; check the \
                 subject and the leaf node's connection"
            ))
        }
    }

    /// Returns whether the JetStream of the context answers that it has no stream for the subject.
    async fn is_stream_missing(&self, subject: &str) -> bool {
        let confirmations = || self.state().confirmations.load(Ordering::Relaxed);
        let client = self.context.client();
        let before = confirmations();
        let connection = Connection::of(&client);
        let found = timeout(API_TIMEOUT, self.context.stream_by_subject(subject)).await;
        let needs_reconnect = |error: &GetStreamByNameError| {
            let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
            causes.any(|cause| {
                cause.downcast_ref().map(RequestError::kind) == Some(RequestErrorKind::TimedOut)
                    || cause.downcast_ref().is_some_and(is_cluster_unavailable)
            })
        };
        match found {
            Ok(Ok(_name)) => false,
            Ok(Err(error)) if !needs_reconnect(&error) => error.kind() == GetStreamByNameErrorKind::NotFound,
            // The connection works, and a new one would lose the confirmations that other subjects wait for.
            _ if confirmations() != before => false,
            Ok(Err(_)) | Err(_) => {
                self.state().reconnector.reconnect(connection).await;
                false
            }
        }
    }

    /// Messages cross leaf nodes, but requests to JetStream's API stay in their domain.
    async fn sees_all_streams(&self) -> bool {
        let mut remote = self.state().streams.possibly_remote();
        let mut names = self.context.stream_names();
        while !remote.is_empty() {
            let Ok(Some(name)) = names.try_next().await else {
                return false;
            };
            remote.remove(&name);
        }
        // With a context for another domain, the application has said where its streams are.
        let server = self.context.client().server_info();
        let Some(own) = server.domain.filter(|own| !own.is_empty()) else {
            return true;
        };
        // The client's `query_account` cannot read the answer of nats-server 2.9.
        let account: Result<Value, _> = self.context.request("INFO", &json!({})).await;
        account.is_ok_and(|account| account["domain"].as_str().is_some_and(|asked| asked != own))
    }
}

#[async_trait]
impl Publisher for JetStreamPublisher {
    async fn publish(&self, messages: &[&Message]) -> Vec<Result<()>> {
        let is_connected = self.context.client().connection_state() == State::Connected;
        let results = join_all(messages.iter().map(|message| self.send(message, is_connected))).await;
        let mut lookups = HashMap::new();
        for (message, result) in messages.iter().zip(&results) {
            if matches!(result, Err(Failure::NoResponse)) {
                let subject = &message.subject;
                lookups.insert(
                    subject,
                    async move { (subject, self.diagnose_no_response(subject).await) },
                );
            }
        }
        let explained: HashMap<&String, Error> = join_all(lookups.into_values()).await.into_iter().collect();
        let results = messages.iter().zip(results).map(|(message, result)| match result {
            Ok(()) => Ok(()),
            Err(Failure::NoResponse) => Err(explained[&message.subject].clone()),
            Err(Failure::Other(error)) => Err(error),
        });
        results.collect()
    }
}

impl From<PublishError> for Failure {
    fn from(error: PublishError) -> Self {
        let response = error
            .source()
            .and_then(|source| source.downcast_ref::<jetstream::Error>());
        let is_rejected = match error.kind() {
            // A plain subscriber of the subject turns "no responders" into a timeout.
            PublishErrorKind::StreamNotFound | PublishErrorKind::TimedOut => return Self::NoResponse,
            PublishErrorKind::MaxPayloadExceeded => true,
            _ => response.is_some_and(|response| REJECTIONS.contains(&response.error_code())),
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
        .filter(|(name, _)| !name.eq_ignore_ascii_case("Nats-Msg-Id") && !name.eq_ignore_ascii_case(SUBJECT_HEADER))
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
    headers.insert(NATS_MESSAGE_ID, &*duplicate::id_of(message));
    headers.insert(HeaderName::from_static(SUBJECT_HEADER), message.subject.as_str());
    Ok(headers)
}

fn rejected(text: String) -> Error {
    Error::new(ErrorKind::InvalidInput, text)
}

fn unavailable(text: String) -> Error {
    Error::new(ErrorKind::Unavailable, text)
}
