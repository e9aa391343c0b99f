//! Prevents a consumer from starting with another id source than its group has used for the same subscription.
//!
//! A source is described by the list of its *locations*: where it looks for an id, followed by its fallbacks.
//!
//! | the consumer's list | the consumer |
//! | --- | --- |
//! | is the first for this subscription | stores its list |
//! | extends the stored list, so it adds a fallback | stores its list |
//! | is a prefix of the stored list, as after a rollback | starts. The stored list stays, because records of the fallback may exist |
//! | differs otherwise | is rejected, unless it declares that it replaces the stored source, or the group has no record or checkpoint of a delivery |

use inbox_core::for_consumers::state::{GroupState, IdSourceRow, Rows, is_refusal};
use inbox_core::{Error, ErrorKind, Result};

use crate::engine::parts::Parts;
use crate::engine::store::{AnyInbox, is_out_of_space};
use crate::group::history::may_remember_deliveries;

pub(super) struct IdSourceCheck {
    /// `None` if the broker does not name its subscription. All such brokers of a group share one row.
    subscription: Option<String>,
    configured: IdSourceRow,
    replaced: Vec<Vec<String>>,
}

impl IdSourceCheck {
    /// Returns `None` if the broker uses no id source, or if we cannot tell it from the group's other brokers.
    pub(super) fn of(parts: &Parts) -> Option<Self> {
        let (source, subscription) = (parts.broker.id_source()?, parts.broker.source());
        if subscription.is_none() && parts.options.shares_group {
            tracing::warn!(
                code = "id_source_unchecked",
                group = %parts.shards[0].inbox.group(),
                help = "Implement `Broker::source`, so that each broker of the group has a name. Until then, keep the \
                        id source the same across deployments. This is a precaution, logged once per start.",
                "cannot check whether this consumer's id source has changed; if it has, duplicates repeat their effects"
            );
            return None;
        }
        Some(Self {
            subscription,
            configured: IdSourceRow {
                locations: source.locations(),
            },
            replaced: source.replaced_locations(),
        })
    }

    fn key(&self) -> String {
        IdSourceRow::key(self.subscription.as_deref().unwrap_or_default())
    }

    /// Fails if the consumer must not start. Returns the stored row if that row needs an update.
    pub(super) async fn compare(&self, parts: &Parts, inbox: &AnyInbox) -> Result<Option<Rows<IdSourceRow>>> {
        let read = match GroupState::of(inbox).read_key::<IdSourceRow>(&self.key()).await {
            Err(error) if is_refusal(&error) => return Ok(None),
            read => read?,
        };
        let Some(IdSourceRow { locations: stored }) = read.get()? else {
            return Ok(Some(read));
        };
        if stored.starts_with(&self.configured.locations) {
            return Ok(None);
        }
        if self.may_follow(&stored) {
            return Ok(Some(read));
        }
        match self.has_other_ids(parts).await {
            Ok(false) => Ok(Some(read)),
            Err(error) if !is_refusal(&error) => Err(error),
            _ => Err(self.rejection(inbox, &stored)),
        }
    }

    /// Returns whether the consumer's source agrees with the `stored` one, or replaces it by declaration.
    fn may_follow(&self, stored: &[String]) -> bool {
        let agrees = |locations: &Vec<String>| locations.starts_with(stored) || stored.starts_with(locations);
        agrees(&self.configured.locations) || self.replaced.iter().any(agrees)
    }

    /// Returns whether any shard may have ids from another source. If each shard decided alone, an empty one would
    /// process duplicates until a used one stops the consumer.
    async fn has_other_ids(&self, parts: &Parts) -> Result<bool> {
        for shard in &parts.shards {
            if may_remember_deliveries(parts, shard).await? {
                // Read the row last. A consumer with our source may have just stored it, and written those records.
                let read = GroupState::of(&shard.inbox)
                    .read_key::<IdSourceRow>(&self.key())
                    .await?;
                if !read.get()?.is_some_and(|row| self.may_follow(&row.locations)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn rejection(&self, inbox: &AnyInbox, stored: &[String]) -> Error {
        let other_broker = match self.subscription {
            Some(_) => "",
            None => ". If the former source belongs to another broker of this group, implement `Broker::source`",
        };
        let text = format!(
            "the group {} has read its message ids from `{}`, but this consumer reads them from `{}`, so it could \
             process duplicates of earlier messages again; keep the former source and add the new one as a fallback \
             with `IdSource::or`, or declare the change with `IdSource::replacing`, which is safe if the former source \
             never yielded an id{other_broker}",
            inbox.group(),
            stored.join("` or `"),
            self.configured.locations.join("` or `"),
        );
        Error::new(ErrorKind::InvalidInput, text)
    }

    /// Compares the sources, and stores the consumer's if necessary.
    pub(super) async fn store(&self, parts: &Parts, inbox: &AnyInbox) -> Result<()> {
        let Some(read) = self.compare(parts, inbox).await? else {
            return Ok(());
        };
        let state = GroupState::of(inbox);
        match state.write(&read, Some(&self.configured)).await {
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
