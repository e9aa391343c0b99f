//! Prevents a consumer from starting with another id source than its group has used for the same subscription.
//!
//! A source is described by the list of its *locations*: where it looks for an id, followed by its fallbacks.
//!
//! | the consumer's list | the consumer |
//! | --- | --- |
//! | is the first for this subscription | stores its list |
//! | extends the stored list, so it adds a fallback | stores its list |
//! | is a prefix of the stored list, as after a rollback | starts. The stored list stays, because records of the fallback may exist |
//! | differs otherwise | is rejected, unless the application declares that its source replaces the stored one |

use inbox_core::for_consumers::state::{GroupState, IdSourceRow, Rows, is_refusal};
use inbox_core::{Error, ErrorKind, Result};

use crate::broker::erased::AnyBroker;
use crate::engine::store::{AnyInbox, is_out_of_space};

pub(super) struct IdSourceCheck {
    subscription: String,
    configured: IdSourceRow,
    replaced: Vec<Vec<String>>,
}

impl IdSourceCheck {
    /// Returns `None` if the broker does not reveal its id source or its subscription. Without the latter, unrelated
    /// brokers of one group would share a row.
    pub(super) fn of(broker: &AnyBroker) -> Option<Self> {
        broker
            .id_source()
            .zip(broker.source())
            .map(|(source, subscription)| Self {
                subscription,
                configured: IdSourceRow {
                    locations: source.locations(),
                },
                replaced: source.replaced_locations(),
            })
    }

    /// Fails if the consumer must not start. Returns the stored row if that row needs an update.
    pub(super) async fn compare(&self, inbox: &AnyInbox) -> Result<Option<Rows<IdSourceRow>>> {
        let read = match GroupState::of(inbox).id_source(&self.subscription).await {
            Err(error) if is_refusal(&error) => return Ok(None),
            read => read?,
        };
        let Some(IdSourceRow { locations: stored }) = read.get()? else {
            return Ok(Some(read));
        };
        let configured = &self.configured.locations;
        if stored.starts_with(configured) {
            return Ok(None);
        }
        let agrees = |locations: &Vec<String>| locations.starts_with(&stored) || stored.starts_with(locations);
        if agrees(configured) || self.replaced.iter().any(agrees) {
            return Ok(Some(read));
        }
        let text = format!(
            "the group {} has read its message ids from `{}`, but this consumer reads them from `{}`, so it could \
             process duplicates of earlier messages again; keep the former source and add the new one as a fallback \
             with `IdSource::or`, or declare the change with `IdSource::replacing`, which is safe if the former source \
             never yielded an id",
            inbox.group(),
            stored.join("` or `"),
            configured.join("` or `"),
        );
        Err(Error::new(ErrorKind::InvalidInput, text))
    }

    /// Compares the sources, and stores the consumer's if necessary.
    pub(super) async fn store(&self, inbox: &AnyInbox) -> Result<()> {
        let Some(read) = self.compare(inbox).await? else {
            return Ok(());
        };
        let state = GroupState::of(inbox);
        match state.set_id_source(&read, &self.subscription, &self.configured).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(Error::new(
                ErrorKind::Conflict,
                "another process has just stored the group's id source; try again",
            )),
            // The consumer's ids are acceptable, so it can run without the row. The next start tries again.
            Err(error) if is_refusal(&error) || is_out_of_space(inbox, &error) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
