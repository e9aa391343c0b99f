//! Publishes to JetStream, which reports duplicates.

use std::collections::VecDeque;
use std::error::Error;
use std::time::Duration;

use inbox::BoxError;
use inbox::nats::async_nats::jetstream::context::{PublishAckFuture, PublishError};
use inbox::nats::async_nats::jetstream::{self, Context, ErrorCode, stream};
use inbox::nats::async_nats::{self, HeaderMap, HeaderName, HeaderValue};

use crate::support::input;
use crate::{Args, Delivery, UNCONFIRMED};

/// How often a message is sent again if a cluster cannot tell yet whether it is a duplicate.
const REPETITIONS: u32 = 20;

pub(crate) async fn publish(args: &Args) -> Result<(), BoxError> {
    let client = async_nats::connect(&args.nats).await;
    let client = client.map_err(|error| format!("cannot connect to the server: {error}"))?;
    let context = jetstream::new(client);
    let stream = if args.create {
        let config = stream::Config {
            name: args.stream.clone(),
            subjects: vec!["order.>".into()],
            ..stream::Config::default()
        };
        context
            .get_or_create_stream(config)
            .await
            .map(drop)
            .map_err(BoxError::from)
    } else {
        context.get_stream(&args.stream).await.map(drop).map_err(BoxError::from)
    };
    stream.map_err(|error| {
        format!(
            "cannot use the stream {:?}: {error}; create it with --create",
            args.stream
        )
    })?;

    let mut publisher = Publisher {
        context,
        unconfirmed: VecDeque::new(),
        published: 0,
        duplicates: 0,
    };
    let sent = publisher.send_all(input::read(args.input.as_deref(), Ok)?).await;
    // Also after a bad line, because the lines before it may not have reached the server yet.
    let confirmed = publisher.confirm_until(0).await;
    println!(
        "{} published, {} of them were already in the stream",
        publisher.published, publisher.duplicates
    );
    sent.and(confirmed)
}

/// Sends messages without waiting for each confirmation.
struct Publisher {
    context: Context,
    unconfirmed: VecDeque<(Delivery, PublishAckFuture)>,
    published: u64,
    duplicates: u64,
}

impl Publisher {
    async fn send_all(&mut self, input: impl Iterator<Item = Result<Delivery, BoxError>>) -> Result<(), BoxError> {
        for delivery in input {
            let delivery = delivery?;
            let sent = self.send(&delivery).await;
            let confirmation = sent.map_err(|error| format!("line {}: {error}", delivery.number))?;
            self.unconfirmed.push_back((delivery, confirmation));
            self.confirm_until(UNCONFIRMED).await?;
        }
        Ok(())
    }

    async fn send(&self, delivery: &Delivery) -> Result<PublishAckFuture, BoxError> {
        let mut headers = HeaderMap::new();
        for (name, value) in &delivery.headers {
            headers.insert(name.parse::<HeaderName>()?, value.parse::<HeaderValue>()?);
        }
        let subject = delivery.subject.clone();
        let payload = delivery.payload.get().to_owned().into();
        Ok(self.context.publish_with_headers(subject, headers, payload).await?)
    }

    /// Waits until at most `remaining` messages are unconfirmed.
    async fn confirm_until(&mut self, remaining: usize) -> Result<(), BoxError> {
        while self.unconfirmed.len() > remaining {
            if let Some((delivery, confirmation)) = self.unconfirmed.pop_front() {
                self.confirm(&delivery, confirmation).await?;
            }
        }
        Ok(())
    }

    async fn confirm(&mut self, delivery: &Delivery, confirmation: PublishAckFuture) -> Result<(), BoxError> {
        let mut answer = confirmation.await;
        for repetition in 0..REPETITIONS {
            if !answer.as_ref().is_err_and(is_being_replicated) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50) * repetition).await;
            answer = self.send(delivery).await?.await;
        }
        self.duplicates += u64::from(answer?.duplicate);
        self.published += 1;
        Ok(())
    }
}

/// A cluster refuses a message while it replicates another one with the same id. That one may still get lost, so the
/// refusal does not mean that the stream has the message.
fn is_being_replicated(error: &PublishError) -> bool {
    let cause = error
        .source()
        .and_then(|cause| cause.downcast_ref::<jetstream::Error>());
    cause.is_some_and(|cause| cause.error_code() == ErrorCode::STREAM_DUPLICATE_MESSAGE_CONFLICT)
}
