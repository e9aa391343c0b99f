//! Ensures that only one ordered consumer at a time subscribes to a queue.
//!
//! A queue with a single consumer preserves order, because it redelivers a lost connection's messages before any newer
//! ones. [`ReorderDetector`] detects the exceptions.
//!
//! RabbitMQ's built-in mechanisms are not usable here: quorum queues ignore the exclusive consumer flag, and
//! `x-single-active-consumer` can neither be read from an existing queue nor added to it. Instead, the lock is an empty
//! exclusive queue, which the server deletes when the holder's connection closes.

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

/// After acquiring the lock, we poll up to this many times for the previous holder's subscription to end.
const MAX_HANDOVER_POLLS: usize = 50;
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long another connection may hold the lock without subscribing before we report an outage.
const IDLE_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// The highest message priority that a quorum queue with two priority levels treats as normal rather than high.
const NORMAL_PRIORITY: u8 = 4;

/// Detects deliveries that may have arrived out of order. There are two causes.
///
/// A quorum queue puts requeued messages behind those that were requeued earlier. If a consumer prefetches only some of
/// the requeued messages and then requeues them again, they move behind the rest. Delivery counts reveal this: while
/// the order is intact, no message has a higher count than a message delivered before it.
///
/// Priorities reorder messages without leaving any trace. However, order is preserved within each priority, so the
/// priority must change somewhere between two swapped messages. We flag every such change.
#[derive(Debug)]
pub(crate) struct ReorderDetector {
    queue: String,
    kind: Kind,
    lowest_count: u32,
    priorities: Priorities,
    last_priority: Option<u8>,
    has_warned: bool,
}

/// The priority levels that a queue may distinguish.
#[derive(Debug, Clone, Copy)]
enum Priorities {
    None,
    Two,
    /// Every priority is its own level. Holds the default for messages that have no priority.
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

    /// Returns whether `delivery` may be out of order. Must be called for every delivery from the server, in order.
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
            // A producer could have set the count header itself, but at worst that causes a false out-of-order report.
            Kind::Quorum | Kind::Unknown => delivery_count(&delivery.properties).unwrap_or(1),
        };
        self.lowest_count = self.lowest_count.min(count);
        count > self.lowest_count
    }
}

/// Whether this consumer may subscribe to the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueueAccess {
    Granted,
    HeldByOther,
    /// Another connection holds the lock, but the queue has no consumer. This normally lasts only a moment, unless the
    /// lock belongs to a connection on a node that is down.
    LockIdle,
}

/// Tries to become the queue's only consumer by acquiring its lock.
///
/// A failed lock attempt is costly, because the server logs it and closes our channel. If the queue already has a
/// consumer, we therefore assume that it holds the lock, and try the lock only if `verify_holder` is set.
///
/// Fails if we get the lock but the queue still has a consumer. That consumer may be another application, so
/// subscribing alongside it could break the order.
pub(crate) async fn try_acquire_queue(channel: &Channel, queue: &Queue, verify_holder: bool) -> Result<QueueAccess> {
    let had_no_consumer = has_no_consumer(channel, queue).await?;
    if !((verify_holder || had_no_consumer) && try_lock(channel, queue).await?) {
        return Ok(if had_no_consumer {
            QueueAccess::LockIdle
        } else {
            QueueAccess::HeldByOther
        });
    }
    // Wait for the previous lock holder's subscription to end, so that its messages are requeued before we subscribe.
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

/// Detects a connection that holds the queue's lock but never subscribes.
#[derive(Debug, Default)]
pub(crate) struct IdleLockDetector {
    idle_since: Option<Instant>,
}

impl IdleLockDetector {
    /// Records the result of a lock attempt. Fails once the lock has been held without a consumer for longer than
    /// [`IDLE_LOCK_TIMEOUT`].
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
