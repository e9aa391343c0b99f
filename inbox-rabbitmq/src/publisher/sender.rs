//! [`Sender`]: publishes batches on one connection, and reads the confirmations.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures_util::{StreamExt, stream};
use inbox_core::{Error, ErrorKind, Message, Result};
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::ShortString;
use lapin::{BasicProperties, Channel, Confirmation};
use tokio::sync::Semaphore;

use super::idle::IdleChannels;
use crate::connection::endpoint::{Endpoint, Link};
use crate::connection::wire::version::Version;
use crate::error::{cannot, reply_code, short, unavailable};
use crate::message::properties;

/// The most bytes that AMQP adds to the name and the value of a header.
const HEADER_OVERHEAD: usize = 11;

/// The bytes of a frame that are left for the id, and for headers that the server adds.
const FRAME_RESERVE: usize = 1_024;

/// The most unconfirmed messages of a channel. If a queue does not answer, its channel stops reading, and with more
/// than this waiting for it, the server may stop reading the whole connection.
const MOST_UNCONFIRMED: usize = 200;

#[derive(Debug)]
pub(super) struct Sender {
    link: Link,
    exchange: ShortString,
    routes: Routes,
    /// Channels without unconfirmed messages. Each batch has one to itself, so it sees only its own returns and errors.
    idle: IdleChannels<Channel>,
    /// One permit for each channel in use. They are half of the connection's limit, because dropped channels take time
    /// to close.
    permits: Semaphore,
    /// How many batches the server has answered.
    answers: AtomicU64,
    is_abandoned: AtomicBool,
}

/// What the server does with a classic queue whose node is down.
#[derive(Debug, Clone, Copy)]
enum Routes {
    /// It refuses the messages for that queue, or has no other nodes.
    Kept,
    /// It routes as if the queue did not exist.
    Forgotten,
}

impl Routes {
    fn unroutable(self, key: &str) -> Error {
        match self {
            Self::Kept => {
                let text = format!("no queue is bound for the routing key {key:?}; bind one, and retry the message");
                Error::new(ErrorKind::InvalidInput, text)
            }
            Self::Forgotten => unavailable(format!(
                "no queue is bound for the routing key {key:?}, or the node of its queue is down; bind a queue or \
                 start the node"
            )),
        }
    }
}

/// The routing key and the id, by which a returned message is recognized.
type Address = (ShortString, Option<ShortString>);

enum Answer {
    /// The message was not sent.
    Invalid(Error),
    Confirmed {
        address: Address,
        is_ack: bool,
        returned: Option<Address>,
    },
}

impl Sender {
    pub(super) async fn connect(endpoint: &Endpoint, exchange: &str, is_single_node: bool) -> Result<Self> {
        let exchange = short("the exchange", exchange)?;
        let link = endpoint.connect("inbox publisher").await?;
        let routes = match link.observed.version() {
            Some(version) if version < Version::KEEPS_ROUTES && !is_single_node => {
                tracing::warn!(
                    %version,
                    "in a cluster, this version of RabbitMQ confirms messages that a classic queue misses while its \
                     node is down; upgrade to {} or later, or bind only quorum queues; without a cluster, call \
                     `RabbitMqPublisher::single_node`",
                    Version::KEEPS_ROUTES
                );
                Routes::Forgotten
            }
            _ => Routes::Kept,
        };
        let channels = usize::from(link.connection().configuration().channel_max()).div_ceil(2);
        Ok(Self {
            link,
            exchange,
            routes,
            idle: IdleChannels::new(),
            permits: Semaphore::new(channels),
            answers: AtomicU64::new(0),
            is_abandoned: AtomicBool::new(false),
        })
    }

    pub(super) fn is_usable(&self) -> bool {
        self.link.connection().status().connected() && !self.is_abandoned.load(Ordering::Relaxed)
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.link.connection().status().blocked()
    }

    pub(super) const fn node(&self) -> usize {
        self.link.node
    }

    pub(super) fn answers(&self) -> u64 {
        self.answers.load(Ordering::Relaxed)
    }

    /// Makes later batches use a new connection. Those that have begun continue on this one.
    pub(super) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }

    /// Returns one result per message. Fails as a whole if a confirmation is missing, because that one might have
    /// carried the return of another message.
    pub(super) async fn send(&self, messages: &[&Message]) -> Result<Vec<Result<()>>> {
        if self.is_blocked() {
            return Err(unavailable(
                "RabbitMQ blocks publishers; check its memory and disk alarms",
            ));
        }
        let _permit = self.permits.acquire().await;
        let channel = self.channel().await?;
        let sends: Vec<_> = messages
            .iter()
            .map(|message| self.send_one(&channel, message))
            .collect();
        let answers: Vec<_> = stream::iter(sends).buffered(MOST_UNCONFIRMED).collect().await;
        self.answers.fetch_add(1, Ordering::Relaxed);
        // Prefer the server's reason to the errors that follow from it.
        let errors = answers.iter().filter_map(|answer| answer.as_ref().err());
        if let Some(error) = errors.max_by_key(|error| (error.is_amqp_soft_error(), reply_code(error))) {
            let action = format!("publish to the exchange {:?}", self.exchange.as_str());
            return Err(cannot(&action, error.clone()));
        }
        let answers: Vec<_> = answers.into_iter().flatten().collect();
        // A channel remembers the leader of a quorum queue, which may be the reason for a refusal.
        if !answers
            .iter()
            .any(|answer| matches!(answer, Answer::Confirmed { is_ack: false, .. }))
        {
            self.idle.push(channel);
        }
        Ok(results(&answers, self.routes))
    }

    async fn channel(&self) -> Result<Channel> {
        if let Some(channel) = self.idle.pop() {
            return Ok(channel);
        }
        let channel = self.link.channel().await?;
        let selected = channel.confirm_select(ConfirmSelectOptions::default()).await;
        selected.map_err(|error| cannot("turn on confirmations", error))?;
        Ok(channel)
    }

    async fn send_one(&self, channel: &Channel, message: &Message) -> lapin::Result<Answer> {
        let (key, properties) = match self.encode(message) {
            Ok(encoded) => encoded,
            Err(error) => return Ok(Answer::Invalid(error)),
        };
        let address = (key.clone(), properties.message_id().clone());
        // Without `mandatory`, the server confirms and drops a message that no queue is bound for.
        let options = BasicPublishOptions {
            mandatory: true,
            immediate: false,
        };
        let sent = channel.basic_publish(self.exchange.clone(), key, options, &message.payload, properties);
        let confirmation: Confirmation = sent.await?.await?;
        Ok(Answer::Confirmed {
            address,
            is_ack: confirmation.is_ack(),
            returned: confirmation
                .take_message()
                .map(|returned| (returned.routing_key.clone(), returned.properties.message_id().clone())),
        })
    }

    fn encode(&self, message: &Message) -> Result<(ShortString, BasicProperties)> {
        // Headers that exceed one frame would end the connection.
        let limit = (self.link.connection().configuration().frame_max() as usize).saturating_sub(FRAME_RESERVE);
        let size = message.size() - message.payload.len() + message.headers.len() * HEADER_OVERHEAD;
        if size > limit {
            let text = format!("the headers have more than {limit} bytes; move large values to the payload");
            return Err(Error::new(ErrorKind::InvalidInput, text));
        }
        Ok((
            short("the subject", &message.subject)?,
            properties::from_message(message)?,
        ))
    }
}

fn results(answers: &[Answer], routes: Routes) -> Vec<Result<()>> {
    // The client attaches a return to whichever confirmation comes next, which can be that of another message.
    let returns = answers.iter().filter_map(|answer| match answer {
        Answer::Confirmed { returned, .. } => returned.as_ref(),
        Answer::Invalid(_) => None,
    });
    let unroutable: HashSet<&Address> = returns.collect();
    let result = |answer: &Answer| match answer {
        Answer::Invalid(error) => Err(error.clone()),
        Answer::Confirmed { address, .. } if unroutable.contains(address) => Err(routes.unroutable(address.0.as_str())),
        Answer::Confirmed { is_ack: true, .. } => Ok(()),
        Answer::Confirmed { is_ack: false, .. } => Err(unavailable(
            "RabbitMQ did not store the message; check whether its queue is full or down",
        )),
    };
    answers.iter().map(result).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn return_on_the_confirmation_of_a_neighbour_fails_the_returned_message() {
        let address = |key: &str| (key.into(), Some("order-17".into()));
        let answers = [("billing", Some("nowhere")), ("nowhere", None)].map(|(key, returned)| Answer::Confirmed {
            address: address(key),
            is_ack: true,
            returned: returned.map(address),
        });
        assert!(matches!(results(&answers, Routes::Kept)[..], [Ok(()), Err(_)]));
    }
}
