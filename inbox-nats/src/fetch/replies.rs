//! [`Replies`] receives the responses to consecutive pull requests on one long-lived subscription.
//!
//! The async-nats batch API subscribes and unsubscribes for every request, and clones the client for every message.
//! That overhead reduces throughput when batches are small.

use std::time::Duration;

use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::consumer::pull::{Batch, BatchConfig};
use async_nats::{StatusCode, Subject, Subscriber, jetstream};
use futures_util::StreamExt;
use inbox_core::BoxError;
use tokio::time::Instant;

/// Number of reply subjects that pull requests rotate through.
///
/// The server can still send a status message for a request after we have started the next request. Different reply
/// subjects let us tell which request the status belongs to. The number is small so that the server can cache the route
/// of each subject.
const REPLY_SUBJECTS: u64 = 16;

/// The timeout that async-nats applies to a batch. When it expires, the batch ends as if no messages were available, so
/// we check the elapsed time and report an error instead.
///
/// Our caller has a shorter timeout, which normally fires first. But if the thread was blocked, both timeouts may have
/// expired by the time it resumes.
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The responses to the latest pull request. Dropping this unsubscribes, which cancels the request on the server.
pub(crate) struct Replies {
    source: ReplySource,
    /// The most recent message. It is also our only way to get the client, which `PullConsumer` does not expose.
    last: Option<jetstream::Message>,
}

enum ReplySource {
    /// A request made through the async-nats batch API, and the time it was sent. We use this API until the first
    /// message arrives. Our own subscription needs the NATS client, which we can only get from a received message.
    OneShot(Box<Batch>, Instant),
    Persistent(Subscription),
}

struct Subscription {
    subscriber: Subscriber,
    prefix: String,
    requests: u64,
    /// The reply subject of the latest request.
    subject: Subject,
    /// How many more messages the current pull request can deliver.
    remaining: usize,
}

impl Replies {
    /// Sends a pull request, reusing the subscription in `earlier` if there is one. The earlier request must have been
    /// read to its end.
    pub(crate) async fn request(
        earlier: Option<Self>,
        consumer: &PullConsumer,
        request: BatchConfig,
    ) -> Result<Self, BoxError> {
        let Some(Self {
            source,
            last: Some(last),
        }) = earlier
        else {
            let sent = Instant::now();
            let fetch = consumer
                .fetch()
                .max_messages(request.batch)
                .max_bytes(request.max_bytes);
            let batch = fetch.expires(request.expires.unwrap_or_default()).messages().await?;
            return Ok(Self {
                source: ReplySource::OneShot(Box::new(batch), sent),
                last: None,
            });
        };
        let mut subscription = match source {
            ReplySource::Persistent(subscription) => subscription,
            ReplySource::OneShot(..) => Subscription::new(&last.context).await?,
        };
        subscription.request(consumer, request).await?;
        Ok(Self {
            source: ReplySource::Persistent(subscription),
            last: Some(last),
        })
    }

    /// Returns the next message, or `None` at the end of the request. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<&jetstream::Message>, BoxError> {
        match &mut self.source {
            ReplySource::OneShot(batch, sent) => match batch.next().await.transpose()? {
                None if sent.elapsed() >= BATCH_TIMEOUT => Err("the request got no answer in time".into()),
                next => Ok(next.map(|next| &*self.last.insert(next))),
            },
            ReplySource::Persistent(subscription) => {
                Ok(subscription.next().await?.zip(self.last.as_mut()).map(|(next, last)| {
                    last.message = next;
                    &*last
                }))
            }
        }
    }
}

impl std::fmt::Debug for Replies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replies").finish_non_exhaustive()
    }
}

impl Subscription {
    async fn new(context: &jetstream::Context) -> Result<Self, BoxError> {
        let client = context.client();
        let prefix = client.new_inbox();
        Ok(Self {
            subscriber: client.subscribe(format!("{prefix}.*")).await?,
            subject: prefix.as_str().into(),
            prefix,
            requests: 0,
            remaining: 0,
        })
    }

    async fn request(&mut self, consumer: &PullConsumer, request: BatchConfig) -> Result<(), BoxError> {
        self.requests += 1;
        self.subject = format!("{}.{}", self.prefix, self.requests % REPLY_SUBJECTS).into();
        self.remaining = request.batch;
        Ok(consumer.request_batch(request, self.subject.clone()).await?)
    }

    async fn next(&mut self) -> Result<Option<async_nats::Message>, BoxError> {
        while self.remaining > 0 {
            let reply = self.subscriber.next().await.ok_or("the connection is closed")?;
            match reply.status.unwrap_or(StatusCode::OK) {
                StatusCode::OK => {
                    self.remaining -= 1;
                    return Ok(Some(reply));
                }
                _ if reply.subject != self.subject => {}
                StatusCode::NOT_FOUND | StatusCode::TIMEOUT => self.remaining = 0,
                status => return Err(format!("{status} {}", reply.description.unwrap_or_default()).into()),
            }
        }
        Ok(None)
    }
}
