//! [`Replies`]: receives the answers to one request for messages after another.
//!
//! async-nats subscribes and unsubscribes for each request, and clones its client for each message. With small batches,
//! that slows the consumer down.

use std::time::Duration;

use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::consumer::pull::{Batch, BatchConfig};
use async_nats::{StatusCode, Subject, Subscriber, jetstream};
use futures_util::StreamExt;
use inbox_core::BoxError;
use tokio::time::Instant;

/// Requests take turns with this many reply subjects, because the server can send a status after a request's last
/// message. They are few, so that the server can cache their routes.
const REPLY_SUBJECTS: u64 = 16;

/// After this time, async-nats ends a silent batch as if the server had no messages. Our own time limit is shorter, but
/// a blocked thread sees both at once.
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The answers to the latest request. Dropping this unsubscribes, and the server then forgets the request.
pub(crate) struct Replies {
    source: ReplySource,
    /// The last message, which is also the only way from a consumer to its client.
    last: Option<jetstream::Message>,
}

enum ReplySource {
    /// Until the client is known. The request was sent at this time.
    OneShot(Box<Batch>, Instant),
    Persistent(Subscription),
}

struct Subscription {
    subscriber: Subscriber,
    prefix: String,
    requests: u64,
    /// The reply subject of the latest request.
    subject: Subject,
    /// How many more messages the request can get.
    remaining: usize,
}

impl Replies {
    /// Sends a request. `earlier` must have returned all its messages.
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
