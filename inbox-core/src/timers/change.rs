//! [`TimerChange`]: the steps that set or cancel a timer, without their I/O. SQLite takes them synchronously.

use std::time::Duration;

use uuid::Uuid;

use super::slot::{Content, Slot};
use super::{Cancellation, Timer};
use crate::error::{Error, Result};
use crate::message::{ConsumerGroup, Key};
use crate::store::types::{Due, PendingMessage};

/// First [replace](crate::Pending::replace) the slot, and then pass its previous content to [`next`](Self::next).
#[derive(Debug)]
pub struct TimerChange {
    group: ConsumerGroup,
    /// The key of the slot.
    pub slot: Key,
    new: Option<(PendingMessage, Due)>,
}

/// What is left of a [`TimerChange`] after its first step.
#[derive(Debug)]
pub enum Rest {
    /// The previous timer had not fired, or there was none.
    Nothing(Cancellation),
    /// It has fired, so its message must be deleted.
    Delete(Key),
}

impl TimerChange {
    /// Sets a timer of `group`.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidInput`](crate::ErrorKind::InvalidInput) if the timer has no valid id.
    pub fn set(group: &ConsumerGroup, timer: Timer) -> Result<Self> {
        let Timer { name, message, at, .. } = timer.with_message(Ok)?;
        let mut change = Self::cancel(group, &name)?;
        let content = Content::Timer {
            message: Box::new(message),
            at,
        };
        let due = content.due();
        change.new = Some((Slot::new(name, content).into_row(&change.slot), due));
        Ok(change)
    }

    /// Requests a run of a job of `group`.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidInput`](crate::ErrorKind::InvalidInput) if the timer has an id or an ordering key.
    pub fn request(group: &ConsumerGroup, timer: Timer) -> Result<Self> {
        if timer.id.is_some() || timer.message.ordering_key.is_some() {
            let why =
                "each run gets a new id, and the name as its ordering key; remove `.id(..)` and `.ordering_key(..)`";
            return Err(Error::invalid("request", &timer.name, why));
        }
        // A run after a restore sees other data, so receivers must not take its follow-ups for copies.
        let id = format!("{}@{}", timer.name, Uuid::new_v4());
        let key = timer.name.clone();
        let Timer { name, message, at, .. } = timer.id(id).ordering_key(key).with_message(Ok)?;
        let slot = Slot::of_request(group, message.message.id)?;
        let message = Box::new(message);
        let row = Slot::new(name, Content::Timer { message, at }).into_row(&slot);
        Ok(Self {
            group: group.clone(),
            slot,
            new: Some((row, Due::After(Duration::ZERO))),
        })
    }

    /// Cancels a timer of `group`.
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

    /// Returns the new content of the slot.
    pub fn replacement(&self) -> Option<(&PendingMessage, Due)> {
        self.new.as_ref().map(|(row, due)| (row, *due))
    }

    /// Decides by what was in the slot.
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
