//! [`Api`] wraps the two JetStream API requests that the checkpoint log needs: consumer info and message get. Both are
//! read-only, and we accept responses only from leaders.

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

/// Interval between attempts when probing for permission to get stored messages.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// How many requests for a stored message must go unanswered before we conclude that the user lacks permission. The
/// server ignores forbidden requests. We rule out an outage by checking that consumer info requests still succeed.
const PROBES: u32 = 4;

/// The number of unanswered requests that indicates a missing permission while a replica is unreachable. It is higher
/// than [`PROBES`] because the stream may be electing a leader, and would not respond in the meantime.
const PROBES_IN_ELECTION: u32 = 30;

#[derive(Clone, Copy)]
pub(super) struct Api<'a> {
    pub(super) context: &'a Context,
    /// The consumer info from startup.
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
        // A cluster name alone does not prove that the server is in a cluster: a standalone leaf node reports its own
        // server name as the cluster name.
        let server = self.context.client().server_info();
        let is_in_cluster =
            self.consumer.cluster.is_some() || server.cluster.is_some_and(|name| name != server.server_name);
        Some(DurableInfo::new(response))
            .filter(|durable| durable.is_from_leader(is_in_cluster))
            .ok_or_else(|| Error::new(ErrorKind::Unavailable, format!("the consumer {name} has no leader")))
    }

    /// Returns the stored message at stream sequence `position`, if there is one.
    pub(super) async fn message_at(self, position: u64) -> Result<Option<RawMessage>> {
        // Stream sequences start at 1, and the server rejects a request for 0.
        if position == 0 {
            return Ok(None);
        }
        self.message(json!({"seq": position})).await
    }

    /// Returns the stream sequence of the first message that matches `subject`. `from` is a JSON object that gives the
    /// starting point as either `seq` or `start_time`.
    pub(super) async fn next_position(self, mut from: Value, subject: &str) -> Result<Option<u64>> {
        from["next_by_subj"] = subject.into();
        Ok(self.message(from).await?.map(|message| message.sequence))
    }

    /// Fails with [`ErrorKind::Denied`] if the user may not get stored messages. The server does not respond to
    /// forbidden requests, so we infer this from repeated probes that get no response.
    pub(super) async fn require_permission(self) -> Result<()> {
        let subject = self.message_get_subject();
        let beyond_the_end = json!({"seq": i64::MAX});
        // Any response proves that we have permission. Keep waiting for earlier requests while we send new ones, so
        // that a slow server is not mistaken for a missing permission.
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

    /// Returns the API subject for reading a stored message from the stream leader. We avoid direct get, because a
    /// lagging replica could respond that the message does not exist.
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

    /// Sends a JetStream API request. A timeout does not force a reconnect here, because the fetch path already does
    /// that when the connection is broken.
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

/// Converts an API error response to a retryable error. A deleted stream or consumer needs no special case here,
/// because the next fetch reports it as a fatal error.
fn api_error(subject: &str, response: &Value) -> Error {
    let text = format!("the NATS server refused $JS.API.{subject}: {}", response["error"]);
    Error::new(ErrorKind::Unavailable, text)
}
