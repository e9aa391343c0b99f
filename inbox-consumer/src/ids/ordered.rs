//! [`OrderedIds`]: a source whose ids sort by a number.
//!
//! Anchors of checkpoints, follow-ups and keys for other services all derive from a message's id. So a group that switches
//! changes no message's id: the message's own number decides which kind it gets.

use std::fmt;
use std::sync::{Arc, Once};

use inbox_core::Message;
use inbox_core::for_consumers::ordered::{number_in, with_number};

use super::header::NoId;
use super::order::Order;
use super::{Found, IdSource, Place};
use crate::handler::guard::without_panic;

/// An [`IdSource`] whose ids [sort by a number](inbox_core::MessageId::ordered), so that a large table of records stays fast.
/// Create it with [`IdSource::ordered`], and pass it to the broker's `ids`.
///
/// A new group can use it as it is. A group that has run before needs two deployments:
///
/// ```
/// use inbox_consumer::{IdSource, MemoryBroker};
///
/// /// A time after the first deployment, in milliseconds since 1970.
/// const FIRST: u64 = 1_830_000_000_000;
///
/// let today = MemoryBroker::new().ids(IdSource::position().ordered().switching_at(FIRST));
/// let one_retention_later = MemoryBroker::new().ids(IdSource::position().ordered().starting_at(FIRST));
/// ```
///
/// The group's consumers note their setting in the table of checkpoints. One that would not recognize the group's records
/// refuses to start. If it cannot tell, it warns.
#[derive(Clone)]
#[must_use = "pass it to the broker's `ids`"]
pub struct OrderedIds {
    source: IdSource,
    number_in: Arc<NumberIn>,
    order: Order,
    /// Completed by the start of a consumer, or else by a warning.
    guard: Arc<Once>,
}

type NumberIn = dyn Fn(&str) -> Option<u64> + Send + Sync;

impl IdSource {
    /// Makes the ids sort by the number that they contain. See [`OrderedIds`] for a group that has run before.
    ///
    /// | the id | its number |
    /// | --- | --- |
    /// | is a [position](Self::position) | the message's time, in milliseconds since 1970 |
    /// | ends in a decimal number of up to 64 bits, as `order-17` and Snowflake ids do | that number |
    /// | ends in a ULID | its time, in milliseconds since 1970 |
    /// | is a UUID, or any other text | none, so the id stays as it is |
    ///
    /// No ASCII letter or digit may stand directly before the number or the ULID.
    pub fn ordered(self) -> OrderedIds {
        self.ordered_by(number_in)
    }

    /// Like [`ordered`](Self::ordered), but your function finds the number in the [producer's id](Message::original_id). It
    /// must always give the same answer for the same text, also in later versions of your program, which nothing checks. If it
    /// panics, the message becomes a dead letter.
    ///
    /// To find such a message, operators type its number and its id, with a space between them.
    pub fn ordered_by(self, number_in: impl Fn(&str) -> Option<u64> + Send + Sync + 'static) -> OrderedIds {
        OrderedIds {
            source: self,
            number_in: Arc::new(number_in),
            order: Order::Ordered { first: 0 },
            guard: Arc::new(Once::new()),
        }
    }
}

impl OrderedIds {
    /// The first of two deployments. Messages whose number is below `first` keep their ids. The others get ordered ids, and
    /// a second record under the unordered one, which processes without this setting recognize.
    ///
    /// **Choose a constant that messages reach only after the deployment.** Otherwise, the second record still prevents a
    /// second effect. But checkpoints no longer recognize their log, and after a restore, follow-ups get other ids.
    pub const fn switching_at(mut self, first: u64) -> Self {
        self.order = Order::Switching { first };
        self
    }

    /// The second deployment, which ends the second records. It replaces [`switching_at`](Self::switching_at), with the same
    /// number, once all processes have had that for one [retention](crate::Consumer::retention).
    ///
    /// Keep this setting for good. The group cannot return to unordered ids.
    pub const fn starting_at(mut self, first: u64) -> Self {
        self.order = Order::Ordered { first };
        self
    }

    /// Returns its own order and those within its source, for a consumer that is about to check them.
    pub(super) fn orders_to_check(&self) -> Vec<Order> {
        self.guard.call_once(|| ());
        let mut orders = self.source.orders_to_check();
        orders.push(self.order);
        orders
    }

    pub(super) fn read(&self, message: &Message) -> Result<Found, NoId> {
        self.guard.call_once(warn_of_missing_check);
        let mut found = self.source.read(message)?;
        let number = match found.position_millis {
            Some(millis) => Some(millis),
            None => without_panic(|| (self.number_in)(&found.text)).map_err(NoId::Malformed)?,
        };
        let Some(number) = number.filter(|number| self.order.applies_to(*number)) else {
            return Ok(found);
        };
        if matches!(self.order, Order::Switching { .. }) {
            found.unordered.get_or_insert(found.id);
        }
        found.id = with_number(found.id, number);
        if found.position_millis.is_some() {
            found.text = found.id.to_string();
        }
        Ok(found)
    }
}

fn warn_of_missing_check() {
    tracing::warn!(
        "nothing has checked that these ordered ids fit the group's records, so messages that were recorded under unordered \
         ids can be processed again; use them in a `Consumer`, with a broker that implements `Broker::id_source`"
    );
}

impl From<OrderedIds> for IdSource {
    fn from(ids: OrderedIds) -> Self {
        Self(Place::Ordered {
            has_position: ids.source.is_position(),
            ids: Arc::new(ids),
        })
    }
}

impl fmt::Debug for OrderedIds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OrderedIds").field(&self.order).finish()
    }
}
