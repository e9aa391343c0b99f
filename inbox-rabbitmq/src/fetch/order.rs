//! Lets one ordered consumer at a time subscribe to a queue.
//!
//! A queue with one consumer keeps its order, because it first delivers the messages of a lost connection.
//! [`ReorderDetector`] detects the exceptions.
//!
//! Quorum queues ignore a request for an exclusive consumer, and `x-single-active-consumer` can neither be read from a
//! queue nor added to it. So the lock is an empty exclusive queue, which the server deletes with its connection.

use std::mem;
use std::time::Duration;

use inbox_core::Result;
use lapin::Channel;
use lapin::message::Delivery;
use lapin::options::QueueDeclareOptions;
use lapin::types::FieldTable;
use tokio::time::{Instant, sleep};

use crate::connection::wire::version::Version;
use crate::error::{RESOURCE_LOCKED, cannot, reply_code, short_string, unavailable};
use crate::message::properties::delivery_count;
use crate::settings::queue::{Kind, Queue};

/// How long the new holder of the lock waits for the previous one's subscription to end.
const MAX_HANDOVER_POLLS: usize = 50;
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// The highest priority that is normal for a quorum queue with two of them.
const NORMAL_PRIORITY: u8 = 4;

/// Finds the deliveries of a subscription at which the order may have broken.
///
/// A quorum queue puts returned messages behind those that were returned before. So a consumer whose prefetch takes
/// only some of these, and that returns them again, moves them to the back. The counts show that: as long as the order
/// holds, no message was delivered more often than one before it.
///
/// A queue with priorities shows nothing. But it keeps the order within one priority, so between two messages that have
/// changed places, the priority of the deliveries changes.
#[derive(Debug)]
pub(crate) struct ReorderDetector {
    queue: String,
    kind: Kind,
    lowest_count: u32,
    priorities: Priorities,
    last_priority: Option<u8>,
    has_warned: bool,
}

/// The priorities that a queue may tell apart.
#[derive(Debug, Clone, Copy)]
enum Priorities {
    None,
    Two,
    /// Has the priority of a message without one.
    Many(u8),
}

impl Priorities {
    fn of(queue: &Queue, server: Option<Version>) -> Self {
        match (queue.kind, server) {
            (Kind::Classic, _) if !queue.has_argument("x-max-priority") => Self::None,
            (Kind::Classic | Kind::Unknown, _) => Self::Many(0),
            (Kind::Quorum, Some(version)) if version < Version::TWO_PRIORITIES => Self::None,
            (Kind::Quorum, Some(version)) if version < Version::MANY_PRIORITIES => Self::Two,
            (Kind::Quorum, _) => Self::Many(NORMAL_PRIORITY),
        }
    }

    fn level(self, priority: Option<u8>) -> u8 {
        match self {
            Self::None => 0,
            Self::Two => (priority > Some(NORMAL_PRIORITY)).into(),
            Self::Many(default) => priority.unwrap_or(default),
        }
    }
}

impl ReorderDetector {
    pub(crate) fn new(queue: &Queue, server: Option<Version>) -> Self {
        Self {
            queue: queue.name.clone(),
            kind: queue.kind,
            lowest_count: u32::MAX,
            priorities: Priorities::of(queue, server),
            last_priority: None,
            has_warned: false,
        }
    }

    /// Call this for each delivery from the server, in order.
    pub(crate) fn is_out_of_order(&mut self, delivery: &Delivery) -> bool {
        let was_moved_back = self.was_moved_back(delivery);
        let changes_priority = self.changes_priority(delivery);
        was_moved_back || changes_priority
    }

    fn changes_priority(&mut self, delivery: &Delivery) -> bool {
        let level = self.priorities.level(*delivery.properties.priority());
        let is_change = self.last_priority.replace(level).is_some_and(|last| last != level);
        if is_change && !mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                queue = self.queue,
                "messages with different priorities overtake each other in RabbitMQ, whatever their ordering keys; \
                 configure the producers to set no property `priority`"
            );
        }
        is_change
    }

    fn was_moved_back(&mut self, delivery: &Delivery) -> bool {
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

/// Who may subscribe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueueAccess {
    Granted,
    HeldByOther,
    /// Another connection has the lock, but the queue has no consumer. That lasts only a moment, unless the connection
    /// is that of a node which is down.
    LockIdle,
}

/// Finds out who may subscribe now. If another connection has the lock, the server logs that and closes the channel. So
/// it asks for the lock of a queue with a consumer only if `verify_holder` that this consumer has it.
///
/// Fails if the consumer does not have the lock. That may be another application, so subscribing could break the order.
pub(crate) async fn try_acquire_queue(channel: &Channel, queue: &Queue, verify_holder: bool) -> Result<QueueAccess> {
    let had_no_consumer = has_no_consumer(channel, queue).await?;
    if !((verify_holder || had_no_consumer) && try_lock(channel, queue).await?) {
        return Ok(if had_no_consumer {
            QueueAccess::LockIdle
        } else {
            QueueAccess::HeldByOther
        });
    }
    // The queue must have taken back the messages of the lock's previous holder.
    for _ in 0..MAX_HANDOVER_POLLS {
        if has_no_consumer(channel, queue).await? {
            return Ok(QueueAccess::Granted);
        }
        sleep(HANDOVER_POLL_INTERVAL).await;
    }
    Err(unavailable(format!(
        "the queue {} has a consumer that does not take turns; stop it, or start the node that it was connected to, \
         because RabbitMQ 3 can count it while that node is down",
        queue.name
    )))
}

/// Notices a lock whose holder does not subscribe.
#[derive(Debug, Default)]
pub(crate) struct IdleLockDetector {
    idle_since: Option<Instant>,
}

impl IdleLockDetector {
    /// Fails once the turn has been unused for longer than a handover takes.
    pub(crate) fn observe(&mut self, access: QueueAccess, queue: &Queue) -> Result<()> {
        self.idle_since = (access == QueueAccess::LockIdle).then(|| self.idle_since.unwrap_or_else(Instant::now));
        if self.idle_since.is_some_and(|since| since.elapsed() > IDLE_LOCK_TIMEOUT) {
            return Err(unavailable(format!(
                "the queue {name} has no consumer, but another connection holds {name}.inbox-lock; if a node of the \
                 cluster is down, start it, and otherwise close that connection",
                name = queue.name
            )));
        }
        Ok(())
    }
}

async fn has_no_consumer(channel: &Channel, queue: &Queue) -> Result<bool> {
    let state = Queue::existing(&queue.name).declare_on(channel).await?;
    Ok(state.consumer_count() == 0)
}

async fn try_lock(channel: &Channel, queue: &Queue) -> Result<bool> {
    let name = format!("{}.inbox-lock", queue.name);
    let options = QueueDeclareOptions {
        exclusive: true,
        ..QueueDeclareOptions::default()
    };
    match channel
        .queue_declare(short_string(&name, &name)?, options, FieldTable::default())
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
