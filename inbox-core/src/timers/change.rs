//! [`TimerChange`]: the logic for setting or cancelling a timer. It does no I/O, so that the SQLite store can also
//! drive it synchronously.

use std::time::Duration;

use uuid::Uuid;

use super::slot::{Content, Slot};
use super::{Cancellation, Timer};
use crate::error::{Error, Result};
use crate::message::{ConsumerGroup, Key};
use crate::store::types::{Due, PendingMessage};

/// A planned write to the row that stores a timer.
///
/// To apply the change, [replace](crate::Pending::replace) that row. Then pass the old row to [`next`](Self::next),
/// which says whether a message has to be deleted too.
#[derive(Debug)]
pub struct TimerChange {
    group: ConsumerGroup,
    /// The key of the pending row that stores the timer.
    pub slot: Key,
    new: Option<(PendingMessage, Due)>,
}

/// What the caller must still do to cancel the old timer, after a [`TimerChange`] has overwritten or deleted its row.
#[derive(Debug)]
pub enum Rest {
    /// Nothing more has to be deleted, because the old timer had not fired or did not exist. Holds the result to
    /// report.
    Nothing(Cancellation),
    /// The previous timer has already fired, so the message that it enqueued under this key must be deleted too.
    Delete(Key),
}

impl TimerChange {
    /// Returns the change that sets a timer in `group`.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidInput`](crate::ErrorKind::InvalidInput) if the timer has no valid id, or is too large.
    pub fn set(group: &ConsumerGroup, timer: Timer) -> Result<Self> {
        let Timer { name, message, at, .. } = timer.with_message(Ok)?;
        message.check_size()?;
        let mut change = Self::cancel(group, &name)?;
        let content = Content::Timer {
            message: Box::new(message),
            at,
        };
        let due = content.due();
        change.new = Some((Slot::new(name, content).into_row(&change.slot), due));
        Ok(change)
    }

    /// Returns the change that asks for one run of a named job in `group`. See
    /// [`Inbox::request_run`](crate::Inbox::request_run).
    ///
    /// # Errors
    ///
    /// Returns [`InvalidInput`](crate::ErrorKind::InvalidInput) if the timer has an id, an ordering key or a fairness
    /// key, or is too large.
    pub fn request(group: &ConsumerGroup, timer: Timer) -> Result<Self> {
        if timer.id.is_some() || timer.message.ordering_key.is_some() || timer.message.has_own_tenant() {
            let why = "each run gets a new id, and the name as its ordering key; remove `.id(..)`, `.ordering_key(..)` \
                       and `.fairness_key(..)`";
            return Err(Error::invalid("request", &timer.name, why));
        }
        // Use a random id, because the ids of the messages that the run sends are derived from it. If a database
        // restore makes the job run again, the job sees different data. With the same ids as before, downstream
        // consumers would drop its new messages as duplicates.
        let id = format!("{}@{}", timer.name, Uuid::new_v4());
        let key = timer.name.clone();
        let Timer { name, message, at, .. } = timer.id(id).ordering_key(key).with_message(Ok)?;
        message.check_size()?;
        let slot = Slot::of_request(group, message.message.id)?;
        let message = Box::new(message);
        let row = Slot::new(name, Content::Timer { message, at }).into_row(&slot);
        Ok(Self {
            group: group.clone(),
            slot,
            new: Some((row, Due::After(Duration::ZERO))),
        })
    }

    /// Returns the change that cancels a timer in `group`.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidInput`](crate::ErrorKind::InvalidInput) if the name is invalid.
    pub fn cancel(group: &ConsumerGroup, name: &str) -> Result<Self> {
        Ok(Self {
            group: group.clone(),
            slot: Slot::of_timer(group, name)?,
            new: None,
        })
    }

    /// Returns the new row for the timer and its due time, or `None` if the row is to be deleted.
    pub fn replacement(&self) -> Option<(&PendingMessage, Due)> {
        self.new.as_ref().map(|(row, due)| (row, *due))
    }

    /// Returns whether the caller must also delete a message, which is the case if the old timer had already fired and
    /// enqueued one. `previous` is the timer's row before this change.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Slot::read`].
    pub fn next(&self, previous: Option<&PendingMessage>) -> Result<Rest> {
        Ok(match previous.map(Slot::read).transpose()?.map(|slot| slot.content) {
            None => Rest::Nothing(Cancellation::NotFound),
            Some(Content::Fired { id, .. }) => Rest::Delete(Key::new(self.group.clone(), id)),
            Some(_) => Rest::Nothing(Cancellation::Cancelled),
        })
    }
}
