//! [`Receipt`], which answers a delivery.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::AckKind;
use async_nats::{Client, Request, RequestErrorKind, Subject};
use inbox_core::{BoxError, Error, ErrorKind, Result};
use tokio::time::timeout;

/// The time limit for a reply from the server.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Identifies a delivery when it is acknowledged.
#[derive(Debug, Clone)]
pub struct Receipt {
    /// Shared, because a clone of a client costs a dozen atomic operations.
    pub(crate) client: Arc<Client>,
    pub(crate) reply: Subject,
    /// The message's position in the stream.
    pub(crate) position: u64,
    /// The consumer's sequence, which counts all deliveries to all clients.
    pub(crate) delivery: u64,
}

impl Receipt {
    /// Returns a receipt for another message of the same consumer. The server finds a message by its position.
    pub(crate) fn for_position(&self, position: u64) -> Self {
        let number = position.to_string();
        let mut tokens: Vec<&str> = self.reply.split('.').collect();
        // `$JS.ACK.STREAM.CONSUMER.DELIVERIES.POSITION...` has nine tokens. The longer form adds two after `ACK`.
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

    /// Sends an answer without asking for a confirmation.
    pub(crate) async fn send(&self, kind: AckKind) -> Result<()> {
        self.with_timeout(async {
            self.client.publish(self.reply.clone(), kind.into()).await?;
            Ok(self.client.flush().await?)
        })
        .await
    }

    /// Sends the same answer for all receipts, and waits until the server has confirmed the last one.
    pub(crate) async fn send_all(receipts: &[&Self], kind: AckKind) -> Result<()> {
        let Some((last, others)) = receipts.split_last() else {
            return Ok(());
        };
        last.with_timeout(async {
            for receipt in others {
                // An empty payload also means ack, and the server does not have to copy it.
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

    /// Fails if the server does not answer on the subject for acknowledgements. It only extends the deadline, because
    /// an old position can mean another message if the consumer was created again.
    pub(crate) async fn probe(&self) -> Result<()> {
        self.with_timeout(async {
            let request = Request::new().payload(AckKind::Progress.into());
            match self.client.send_request(self.reply.clone(), request).await {
                // The user may publish. The next pull finds out what has happened to the consumer.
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
