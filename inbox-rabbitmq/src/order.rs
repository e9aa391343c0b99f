//! Lets one ordered consumer at a time subscribe to a queue.
//!
//! A queue with one consumer keeps its order, because it first delivers the messages of a lost connection.
//! [`Overtaking`] detects the exception.
//!
//! Quorum queues ignore a request for an exclusive consumer, and `x-single-active-consumer` can neither be read from a
//! queue nor added to it. So the lock is an empty exclusive queue, which the server deletes with its connection.

use inbox_core::Result;
use lapin::Channel;
use lapin::message::Delivery;
use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;

use crate::error::{RESOURCE_LOCKED, cannot, reply_code, short};
use crate::properties::delivery_count;
use crate::queue::{Kind, Queue};

/// Finds the deliveries of a subscription that later messages have overtaken.
///
/// A quorum queue puts returned messages behind those that were returned before. So a consumer whose prefetch takes only
/// some of these, and that returns them again, moves them to the back. The counts show that: as long as the order holds,
/// no message was delivered more often than one before it.
#[derive(Debug)]
pub(crate) struct Overtaking {
    kind: Kind,
    lowest_count: u32,
}

impl Overtaking {
    pub(crate) const fn new(kind: Kind) -> Self {
        Self {
            kind,
            lowest_count: u32::MAX,
        }
    }

    /// Call this for each delivery from the server, in order.
    pub(crate) fn was_overtaken(&mut self, delivery: &Delivery) -> bool {
        let count = match self.kind {
            _ if !delivery.redelivered => 0,
            Kind::Classic => 1,
            // If a producer wrote the count, the worst result is a needless report.
            Kind::Quorum | Kind::Unknown => delivery_count(&delivery.properties).unwrap_or(1),
        };
        self.lowest_count = self.lowest_count.min(count);
        count > self.lowest_count
    }
}

/// Returns whether this connection may subscribe now. If it loses a race for the lock, the server closes the channel.
pub(crate) async fn take_turn(channel: &Channel, queue: &Queue) -> Result<bool> {
    // The first look keeps refusals out of the server's log. The second one makes sure that the queue has taken back the
    // messages of the lock's previous holder.
    Ok(is_unused(channel, queue).await? && lock(channel, queue).await? && is_unused(channel, queue).await?)
}

async fn is_unused(channel: &Channel, queue: &Queue) -> Result<bool> {
    let state = Queue::existing(&queue.name).declare_on(channel).await?;
    Ok(state.consumer_count() == 0)
}

async fn lock(channel: &Channel, queue: &Queue) -> Result<bool> {
    let name = format!("{}.inbox-lock", queue.name);
    let options = QueueDeclareOptions {
        exclusive: true,
        ..QueueDeclareOptions::default()
    };
    match channel
        .queue_declare(short(&name, &name)?, options, FieldTable::default())
        .await
    {
        Ok(_) => Ok(true),
        Err(error) if reply_code(&error) == Some(RESOURCE_LOCKED) => Ok(false),
        Err(error) => Err(cannot(
            &format!("declare the queue {name}, which keeps the order"),
            error,
        )),
    }
}
