//! The messages, and the consumer groups that process each of them.

use std::fmt;
use std::str::FromStr;

use fastrand::Rng;
use inbox::BoxError;

/// The number of ordering keys.
pub(crate) const KEYS: u16 = 100;

/// A duplicate is published at most this many messages after its original.
pub(crate) const DUPLICATE_WINDOW: usize = 50;

/// The number of processes per service.
pub(crate) const PROCESSES: usize = 3;

/// The batch size of each process.
pub(crate) const BATCHES: [usize; PROCESSES] = [1, 10, 3];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Topic {
    /// The test publishes these.
    Orders,
    /// The outbox of [`Group::Billing`] publishes these.
    Invoices,
}

impl Topic {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Orders => "orders",
            Self::Invoices => "invoices",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Group {
    /// Keeps the order per key. All processes share one subscription.
    Ordered,
    /// Keeps no order. It has two subscriptions, so that processes race for every message.
    Racing,
    /// Like `Racing`, with one subscription. A second one could fall behind by more than a short retention.
    Unordered,
    /// Like `Ordered`, but it also sends an invoice for each order.
    Billing,
    /// Like `Ordered`, but it processes the invoices, in a second service.
    Shipping,
    /// Has no subscription, but schedules and timers.
    Timers,
}

impl Group {
    /// Returns the number of its service. Each service has its own processes and database.
    pub(crate) fn service(self) -> usize {
        usize::from(self == Self::Shipping)
    }

    pub(crate) fn is_ordered(self) -> bool {
        !matches!(self, Self::Racing | Self::Unordered | Self::Timers)
    }

    /// Returns whether its handlers may end the transaction. That leaves dead letters, which would block a key for good.
    pub(crate) fn may_end_early(self) -> bool {
        !self.is_ordered()
    }

    pub(crate) const fn topic(self) -> Topic {
        match self {
            Self::Shipping => Topic::Invoices,
            _ => Topic::Orders,
        }
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Ordered => "ordered",
            Self::Racing => "racing",
            Self::Unordered => "unordered",
            Self::Billing => "billing",
            Self::Shipping => "shipping",
            Self::Timers => "timers",
        }
    }

    pub(crate) const fn subscriptions(self) -> &'static [&'static str] {
        match self {
            Self::Ordered => &["ordered"],
            Self::Racing => &["racing-0", "racing-1"],
            Self::Unordered => &["unordered"],
            Self::Billing => &["billing"],
            Self::Shipping => &["shipping"],
            Self::Timers => &[],
        }
    }
}

/// The payload of a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Event {
    /// Counts up from 0, in the order of publishing.
    pub(crate) number: i64,
    pub(crate) key: u16,
    /// A number below 100, which decides whether the handler fails.
    pub(crate) luck: u8,
    /// 0 in an order. Billing draws another number in each attempt, so it shows which attempt has sent a message.
    pub(crate) invoice: i64,
}

/// The `number` and the `invoice` of an event that a handler has written.
pub(crate) type Effect = (i64, i64);

/// What the handler does apart from writing the effect.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Behaviour {
    Succeeds,
    FailsOnce,
    /// Becomes a dead letter, which blocks its ordering key. After the operator's retry, it usually succeeds.
    Dies,
    Postpones,
    /// Locks two counters. The message next to it locks them in the opposite order.
    Deadlocks,
    /// Sends `COMMIT` or `ROLLBACK`, if the store has such statements.
    EndsEarly,
}

impl Event {
    pub(crate) fn new(number: i64, rng: &mut Rng) -> Self {
        // Some keys are busy, so that a lost delivery has successors that could overtake it.
        let keys = if rng.u8(..3) == 0 { 5 } else { KEYS };
        Self {
            number,
            key: rng.u16(..keys),
            luck: rng.u8(..100),
            invoice: 0,
        }
    }

    pub(crate) fn behaviour(self, group: Group) -> Behaviour {
        match (self.luck, group) {
            (0..5, _) => Behaviour::FailsOnce,
            (5..7, _) => Behaviour::Dies,
            (13..15, _) => Behaviour::Postpones,
            (_, Group::Racing | Group::Unordered) if self.number % 30 < 2 => Behaviour::Deadlocks,
            (7..13, _) if group.may_end_early() => Behaviour::EndsEarly,
            _ => Behaviour::Succeeds,
        }
    }
}

/// Returns the id of a message. No id is a part of another one, so that the journal can be searched for it.
pub(crate) fn id_of(number: i64) -> String {
    format!("message-{number:09}")
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {} {}", self.number, self.key, self.luck, self.invoice)
    }
}

impl FromStr for Event {
    type Err = BoxError;

    fn from_str(text: &str) -> Result<Self, BoxError> {
        match text.split(' ').collect::<Vec<_>>()[..] {
            [number, key, luck, invoice] => Ok(Self {
                number: number.parse()?,
                key: key.parse()?,
                luck: luck.parse()?,
                invoice: invoice.parse()?,
            }),
            _ => Err(format!("{text:?} is not an event").into()),
        }
    }
}
