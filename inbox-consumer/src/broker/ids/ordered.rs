//! [`OrderedIds`]: an id source whose ids sort by a number.
//!
//! Switching a group to ordered ids must not change the id of any existing message, because other data depends on it:
//!
//! - Checkpoints store the ids of sample messages, to recognize the broker's log later.
//! - The ids of outgoing messages derive from the id of the message that caused them.
//! - Handlers pass the id to other services as an idempotency key.
//!
//! The application therefore sets a threshold. Only messages whose number (such as 17 in `order-17`) is at or above the
//! threshold get an ordered id. The number also decides whether a message is recorded under both kinds of id.
//!
//! The library extracts the number itself. If the application supplied a function for that, a change to the function
//! would change ids, and the consumer could not detect this at startup.

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Once};

use inbox_core::for_consumers::ordered::{IdOrder, number_in, with_number};
use inbox_core::{Message, Result};

use super::header::{IdError, invalid};
use super::{ExtractedId, IdSource, Method, OrderedIds, epoch_millis};

impl IdSource {
    /// Makes ids sort by the number that they contain. See [`OrderedIds`] for how to switch an existing group.
    ///
    /// | the id | its number |
    /// | --- | --- |
    /// | is a [position](Self::position) | the message's time, in milliseconds since 1970 |
    /// | ends in a decimal number of up to 64 bits, as `order-17` and Snowflake ids do | that number |
    /// | ends in a ULID | its time, in milliseconds since 1970 |
    /// | is a UUID, or any other text | none, so the id stays as it is |
    ///
    /// The number or ULID must not directly follow an ASCII letter or digit.
    ///
    /// Call this once, after the last [`or`](Self::or), and use [`from_text_fn`](Self::from_text_fn) instead of
    /// [`from_fn`](Self::from_fn), which provides no text to take the number from. Otherwise, the consumer fails to
    /// start.
    pub fn ordered(self) -> OrderedIds {
        OrderedIds {
            source: self,
            order: IdOrder::Ordered { first: 0, end: 0 },
            guard: Arc::new(Once::new()),
        }
    }

    /// Returns this source's ordered-id configuration, if any. The caller must compare it with the setting that the
    /// group has stored, because this call turns off the warning about unchecked ids.
    ///
    /// Fails if the source calls `ordered` twice, on only one side of an `or`, or on a `from_fn`. The ids of such a
    /// source could change while its [`IdOrder`] stays the same, so the comparison would miss the change.
    pub(crate) fn ordered_to_check(&self) -> Result<Option<OrderedIds>> {
        let is_ordered = |method: &Method| matches!(method, Method::Ordered { .. });
        let misplaced = || {
            invalid("the source of ids is ordered in part or twice; call `ordered` once, after the last `or`".into())
        };
        let Method::Ordered { ids, .. } = &self.0 else {
            return if self.any_method(is_ordered) {
                Err(misplaced())
            } else {
                Ok(None)
            };
        };
        if ids.source.any_method(is_ordered) {
            return Err(misplaced());
        }
        if ids.source.any_method(|method| matches!(method, Method::Function(_))) {
            return Err(invalid(
                "`from_fn` gives no text in which `ordered` could find a number; use `from_text_fn`".into(),
            ));
        }
        ids.guard.call_once(|| ());
        Ok(Some(OrderedIds::clone(ids)))
    }

    fn any_method(&self, is_wanted: fn(&Method) -> bool) -> bool {
        match &self.0 {
            Method::Either { sources, .. } => sources.iter().any(|source| source.any_method(is_wanted)),
            Method::Replacing { source, .. } => source.any_method(is_wanted),
            method => is_wanted(method),
        }
    }
}

impl OrderedIds {
    /// Configures the first of the two deployments that switch an existing group to ordered ids.
    ///
    /// Messages whose [number](IdSource::ordered) is below `first` keep their unordered ids, and the rest get ordered
    /// ids. Every message with a number is recorded under both its ordered and its unordered id. A process with any
    /// other setting therefore still recognizes duplicates.
    ///
    /// **Choose a constant that message numbers reach only after the deployment.** Otherwise, some messages that were
    /// already processed get new ids. They do not run twice, but two other things break:
    ///
    /// - Checkpoints recognize the broker's log by the ids of its messages, so they no longer recognize it.
    /// - If such a message is reprocessed after a database restore, the outbox messages that it causes get different
    ///   ids than the first time.
    pub const fn switching_at(mut self, first: u64) -> Self {
        self.order = IdOrder::Switching { first };
        self
    }

    /// Configures the second of the two deployments that switch an existing group to ordered ids.
    ///
    /// The first deployment, with [`switching_at`](Self::switching_at), records each message twice: under its ordered
    /// and its unordered id. This method limits the double records to messages whose [number](IdSource::ordered) is in
    /// `numbers`. Deploy it once all processes have run with `switching_at` for one [retention
    /// period](crate::Consumer::retention).
    ///
    /// - Start the range at the number that you passed to `switching_at`.
    /// - **End the range at a constant that message numbers reach only after this deployment.** No message beyond the
    ///   range can then have been recorded by a process that still used unordered ids, for example during a rollback.
    ///
    /// Keep this setting permanently. The group cannot return to unordered ids.
    pub const fn switched_during(mut self, numbers: Range<u64>) -> Self {
        self.order = IdOrder::Ordered {
            first: numbers.start,
            end: numbers.end,
        };
        self
    }

    pub(crate) const fn order(&self) -> IdOrder {
        self.order
    }

    /// Returns the number that an ordered id for this stored message would sort by, such as 17 for `order-17`.
    ///
    /// Returns `None` unless the message came from a broker and is stored under an unordered id. Does not need the
    /// message's headers or payload.
    pub(crate) fn unordered_id_number(&self, stored: &Message) -> Option<u64> {
        let is_hashed = stored.id.as_uuid().get_version_num() == 5;
        let is_from_broker = !stored.origin.is_empty() || stored.published_at.is_some();
        if !is_hashed || !is_from_broker {
            return None;
        }
        let is_position = self.source.is_position() && stored.original_id == stored.id.to_string();
        if is_position {
            epoch_millis(stored)
        } else {
            number_in(&stored.original_id)
        }
    }

    pub(super) fn read(&self, message: &Message) -> Result<ExtractedId, IdError> {
        self.guard.call_once(warn_missing_check);
        let mut extracted = self.source.read(message)?;
        if let Some((id, text)) = &extracted.former {
            extracted.former_ordered = number_in(text).map(|number| with_number(*id, number));
        }
        let Some(number) = extracted.position_millis.or_else(|| number_in(&extracted.text)) else {
            return Ok(extracted);
        };
        let unordered = extracted.id;
        let records_twice = self.order.records_twice(number);
        extracted.is_switching = matches!(self.order, IdOrder::Switching { .. });
        if !self.order.applies_to(number) {
            extracted.alternate_id = records_twice.then(|| with_number(unordered, number));
            return Ok(extracted);
        }
        extracted.id = with_number(unordered, number);
        extracted.alternate_id = records_twice.then_some(unordered);
        if extracted.position_millis.is_some() {
            extracted.text = extracted.id.to_string();
        }
        Ok(extracted)
    }
}

fn warn_missing_check() {
    tracing::warn!(
        code = "ordered_ids_unchecked",
        help = "If this group never ran without `.ordered()`, nothing is at risk. To enable the check, use these ids \
                in a `Consumer` whose broker implements `Broker::id_source`. See docs/src/ordered-ids.md. Logged once.",
        "time-ordered message ids are enabled without a startup check; messages processed before they were enabled \
         could run again if redelivered"
    );
}

impl From<OrderedIds> for IdSource {
    fn from(ids: OrderedIds) -> Self {
        Self(Method::Ordered {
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
