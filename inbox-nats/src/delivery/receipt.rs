//! [`Receipt`] acks, nacks or extends a delivery.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::AckKind;
use async_nats::{Client, Request, RequestErrorKind, Subject};
use inbox_core::{BoxError, Error, ErrorKind, Result};
use tokio::time::timeout;

/// Timeout for the server's response to an ack or a pull request.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Identifies a JetStream delivery, so that it can be acknowledged.
#[derive(Debug, Clone)]
pub struct Receipt {
    /// Wrapped in an `Arc`, because cloning a `Client` takes about a dozen atomic operations.
    pub(crate) client: Arc<Client>,
    pub(crate) reply: Subject,
    /// The message's stream sequence.
    pub(crate) position: u64,
    /// The consumer sequence, which counts every delivery to any client of this consumer.
    pub(crate) delivery: u64,
}

impl Receipt {
    /// Builds a receipt for the message at stream sequence `position` by rewriting this receipt's reply subject. This
    /// works because the server identifies an acked message by its stream sequence.
    pub(crate) fn for_position(&self, position: u64) -> Self {
        let number = position.to_string();
        let mut tokens: Vec<&str> = self.reply.split('.').collect();
        // The short reply subject, `$JS.ACK.STREAM.CONSUMER.DELIVERIES.POSITION...`, has nine tokens. The long form has
        // two extra tokens after `ACK`, which shifts `POSITION` by two.
        let index = if tokens.len() == 9 { 5 } else { 7 };
        if let Some(token) = tokens.get_mut(index) {
            *token = &number;
        }
        Self {
            reply: tokens.join(".").into(),
            position,
            ..self.clone()
        }
    }

    /// Publishes an ack of the given `kind` without waiting for the server to confirm it.
    pub(crate) async fn send(&self, kind: AckKind) -> Result<()> {
        self.with_timeout(async {
            self.client.publish(self.reply.clone(), kind.into()).await?;
            Ok(self.client.flush().await?)
        })
        .await
    }

    /// Publishes an ack of the given `kind` for every receipt, and waits for the server to confirm the last one.
    pub(crate) async fn send_all(receipts: &[&Self], kind: AckKind) -> Result<()> {
        let Some((last, others)) = receipts.split_last() else {
            return Ok(());
        };
        last.with_timeout(async {
            for receipt in others {
                // An empty payload also means "ack", and spares the server from copying the payload.
                let payload = if matches!(kind, AckKind::Ack) {
                    "".into()
                } else {
                    kind.into()
                };
                receipt.client.publish(receipt.reply.clone(), payload).await?;
            }
            // Do not use `double_ack`, because it treats the server's "no responders" as a confirmation.
            last.client
                .send_request(last.reply.clone(), Request::new().payload(kind.into()))
                .await?;
            Ok(())
        })
        .await
    }

    /// Checks that the server responds on the ack subject, by asking it to extend the ack deadline.
    ///
    /// Sending a real ack would be unsafe. If the consumer was recreated in the meantime, the subject's stream sequence
    /// may refer to a different message.
    pub(crate) async fn probe(&self) -> Result<()> {
        self.with_timeout(async {
            let request = Request::new().payload(AckKind::Progress.into());
            match self.client.send_request(self.reply.clone(), request).await {
                // "No responders" counts as success, because it proves that we may publish to the subject. The next
                // pull will detect whether the consumer is gone.
                Err(error) if error.kind() != RequestErrorKind::NoResponders => Err(error.into()),
                _ => Ok(()),
            }
        })
        .await
    }

    async fn with_timeout(&self, sent: impl Future<Output = Result<(), BoxError>>) -> Result<()> {
        let sent = timeout(REPLY_TIMEOUT, sent)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()));
        sent.map_err(|error| {
            let text = format!(
                "the NATS server did not confirm an acknowledgement: {error}; if this repeats, check that this user's \
                 permissions allow publishing to {} and subscribing to _INBOX.>",
                self.reply
            );
            Error::new(ErrorKind::Unavailable, text).with_source(error)
        })
    }
}
