//! A lock that lets only one consumer at a time subscribe to a queue. Ordered consumers, which must process messages in
//! order, acquire it before they subscribe.
//!
//! With a single consumer, a queue preserves order: after a lost connection, it redelivers the unacked messages before
//! any newer ones. [`ReorderDetector`] detects the cases in which RabbitMQ still reorders messages.
//!
//! The lock is an empty exclusive queue, `NAME.inbox-lock`. Only one connection can declare it, and the server deletes
//! it when that connection closes.
//!
//! RabbitMQ's built-in mechanisms are not usable here. Quorum queues ignore the exclusive consumer flag, and
//! `x-single-active-consumer` can neither be read from an existing queue nor added to it.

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
use crate::message::properties::earlier_deliveries;
use crate::settings::queue::{Kind, Queue};

/// After acquiring the queue's single-consumer lock, we check up to this many times whether the previous holder's
/// subscription has ended.
const MAX_HANDOVER_POLLS: usize = 50;
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long another connection may hold the queue's single-consumer lock without subscribing. Nobody consumes the queue
/// meanwhile, so after this long we report an outage.
const IDLE_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// The highest message priority that a quorum queue with two priority levels treats as normal rather than high.
const NORMAL_PRIORITY: u8 = 4;

/// Detects deliveries that may have arrived out of order. There are two causes.
///
/// **Requeuing.** A quorum queue puts requeued messages behind those that were requeued earlier. Suppose that A and B
/// were requeued, and the next consumer prefetches only A and then disconnects. The order is now B, A, and A has the
/// higher delivery count. We therefore flag any message whose count is higher than that of a message before it.
///
/// **Priorities.** A message with a high priority overtakes others, and nothing in the delivery shows that it did.
/// Messages with the same priority stay in order, though. We therefore flag any message whose priority differs from the
/// previous message's.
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
    /// The queue distinguishes every priority value. The field is the priority assumed for a message that has none.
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
                code = "rabbitmq_mixed_priorities",
                queue = self.queue,
                help = "Deduplication still works. Configure the producers not to set the `priority` property, and \
                        have the developers check for newer data that an older message overwrote.",
                "RabbitMQ messages have different priorities, so they can be processed out of order despite their \
                 ordering keys"
            );
        }
        is_change
    }

    fn was_moved_back(&mut self, delivery: &Delivery) -> bool {
        let count = match self.kind {
            _ if !delivery.redelivered => 0,
            Kind::Classic => 1,
            // The count might come from the producer rather than from RabbitMQ. At worst, we then wrongly report a
            // message as out of order.
            Kind::Quorum | Kind::Unknown => earlier_deliveries(&delivery.properties).unwrap_or(1),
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
    /// Another connection holds the queue's single-consumer lock, but has not subscribed. This normally lasts only a
    /// moment. It can persist if that connection was on a cluster node that is now down.
    LockIdle,
}

/// Tries to acquire the lock that makes us the queue's only consumer.
///
/// A failed attempt is costly, because the server logs it and closes our channel. If the queue already has a consumer,
/// we therefore assume that this consumer holds the lock, and do not try. Set `verify_holder` to try anyway.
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
