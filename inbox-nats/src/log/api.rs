//! [`Api`]: the two requests that the log sends. Only leaders answer them, and they change nothing.

use std::time::Duration;

use async_nats::jetstream::consumer::Info;
use async_nats::jetstream::stream::RawMessage;
use async_nats::jetstream::{Context, ErrorCode};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use inbox_core::{BoxError, Error, ErrorKind, Result};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::durable::DurableInfo;
use crate::connection::API_TIMEOUT;

/// The pause between two tries of a request that may be forbidden.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// After so many tries without an answer, while the consumer's state is readable, the request is forbidden.
const PROBES: u32 = 4;

/// The number of tries while the stream may have no leader.
const PROBES_IN_ELECTION: u32 = 30;

#[derive(Clone, Copy)]
pub(super) struct Api<'a> {
    pub(super) context: &'a Context,
    /// The consumer's state at the start.
    pub(super) consumer: &'a Info,
}

impl Api<'_> {
    pub(super) async fn durable(self) -> Result<DurableInfo> {
        let Info { stream_name, name, .. } = self.consumer;
        let subject = format!("CONSUMER.INFO.{stream_name}.{name}");
        let response = self.request(&subject, &json!({})).await?;
        if !response["config"].is_object() {
            return Err(api_error(&subject, &response));
        }
        // A leaf node without a cluster names itself as one.
        let server = self.context.client().server_info();
        let is_in_cluster =
            self.consumer.cluster.is_some() || server.cluster.is_some_and(|name| name != server.server_name);
        Some(DurableInfo::new(response))
            .filter(|durable| durable.is_from_leader(is_in_cluster))
            .ok_or_else(|| Error::new(ErrorKind::Unavailable, format!("the consumer {name} has no leader")))
    }

    /// Returns the message at a position.
    pub(super) async fn message_at(self, position: u64) -> Result<Option<RawMessage>> {
        // Positions begin at 1, and the server refuses to look for 0.
        if position == 0 {
            return Ok(None);
        }
        self.message(json!({"seq": position})).await
    }

    /// Returns the first position with a message of this subject. `from` has a position or a time.
    pub(super) async fn next_position(self, mut from: Value, subject: &str) -> Result<Option<u64>> {
        from["next_by_subj"] = subject.into();
        Ok(self.message(from).await?.map(|message| message.sequence))
    }

    /// Fails with [`ErrorKind::Denied`] if this user may not get messages. The server shows that only by its silence.
    pub(super) async fn require_permission(self) -> Result<()> {
        let subject = self.message_get_subject();
        let beyond_the_end = json!({"seq": i64::MAX});
        // Earlier tries stay open, so that a slow answer counts.
        let mut in_flight = FuturesUnordered::new();
        for tries in 1.. {
            in_flight.push(self.request(&subject, &beyond_the_end));
            let durable = tokio::select! {
                biased;
                true = async { in_flight.by_ref().any(|response| std::future::ready(response.is_ok())).await } => break,
                durable = async { sleep(PROBE_INTERVAL).await; self.durable().await } => durable?,
            };
            if tries
                >= if durable.has_unreachable_replica() {
                    PROBES_IN_ELECTION
                } else {
                    PROBES
                }
            {
                let text = format!(
                    "the NATS server does not answer requests for stored messages; allow this user to publish to \
                     $JS.API.{subject}"
                );
                return Err(Error::new(ErrorKind::Denied, text));
            }
        }
        Ok(())
    }

    /// Returns the subject on which the leader answers. The direct get would not do, because a replica that lacks the
    /// message may answer it.
    fn message_get_subject(self) -> String {
        format!("STREAM.MSG.GET.{}", self.consumer.stream_name)
    }

    async fn message(self, request: Value) -> Result<Option<RawMessage>> {
        let subject = self.message_get_subject();
        let mut response = self.request(&subject, &request).await?;
        if response["error"]["err_code"] == ErrorCode::NO_MESSAGE_FOUND.0 {
            return Ok(None);
        }
        let message = response.get_mut("message").map(Value::take).unwrap_or_default();
        serde_json::from_value(message)
            .map(Some)
            .map_err(|error| api_error(&subject, &response).with_source(error))
    }

    /// Sends a request. It never reconnects, because fetches do that if the connection is at fault.
    async fn request(self, subject: &str, request: &Value) -> Result<Value> {
        let response = async {
            Ok::<_, BoxError>(timeout(API_TIMEOUT, self.context.request(subject.to_owned(), request)).await??)
        };
        response.await.map_err(|error| {
            let text = format!("the NATS server does not answer; if it is running, check that this user may publish to $JS.API.{subject}");
            Error::new(ErrorKind::Unavailable, text).with_source(error)
        })
    }
}

/// Reports a refusal as an outage. If the stream or the consumer is gone, a fetch finds that out.
fn api_error(subject: &str, response: &Value) -> Error {
    let text = format!("the NATS server refused $JS.API.{subject}: {}", response["error"]);
    Error::new(ErrorKind::Unavailable, text)
}
