//! Lets one ordered consumer at a time subscribe to a queue.
//!
//! A queue with one consumer keeps its order, because the messages of a lost connection return to their positions.
//! Quorum queues ignore a request for an exclusive consumer, and `x-single-active-consumer` can neither be read from a
//! queue nor added to it. So the lock is an empty exclusive queue, which the server deletes with its connection.

use inbox_core::Result;
use lapin::Channel;
use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;

use crate::error::{RESOURCE_LOCKED, cannot, reply_code, short};
use crate::queue::Queue;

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
