//! [`Keys`], the names of the store's keys.

use std::fmt::Write as _;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, MessageId};
use redis::cluster_routing::Slot;

pub(crate) struct Keys {
    pub(crate) prefix: String,
    /// A hash with the schema version, or with the number of shards.
    pub(crate) schema: String,
    /// A key that never exists, and that every script and scan declares. While a cluster moves a hash slot, it refuses
    /// commands for missing keys. So they never run on a node that has only some of the store's keys.
    pub(crate) absent: String,
    /// A key that is written only to see whether the write is accepted and replicated.
    pub(crate) probe: String,
}

impl Keys {
    pub(crate) fn new(prefix: String) -> Self {
        Self {
            schema: format!("{prefix}:schema"),
            absent: format!("{prefix}:absent"),
            probe: format!("{prefix}:probe"),
            prefix,
        }
    }

    pub(crate) fn record(&self, group: &ConsumerGroup, id: MessageId) -> String {
        let prefix = &self.prefix;
        let mut key = String::with_capacity(prefix.len() + group.as_str().len() + "::".len() + 36);
        let _ = write!(key, "{prefix}:{id}:{group}");
        key
    }

    pub(crate) fn pending(&self, group: &ConsumerGroup, id: MessageId) -> String {
        format!("{}:pending:{id}:{group}", self.prefix)
    }

    pub(crate) fn answer(&self, key: &Key) -> String {
        format!("{}:answer:{}:{}", self.prefix, key.id(), key.group())
    }

    /// Returns the key that says for how long the group's records were last extended.
    pub(crate) fn extended(&self, group: &ConsumerGroup) -> String {
        format!("{}:extended:{group}", self.prefix)
    }

    /// Returns the channel on which scripts say that a group has a due message.
    pub(crate) fn channel(&self, group: &ConsumerGroup) -> String {
        format!("{}:due:{group}", self.prefix)
    }

    /// Returns the message and group of a record's key, or `None` if this is another key.
    pub(crate) fn parse_record(&self, key: &str) -> Option<Key> {
        let (id, group) = key.strip_prefix(&self.prefix)?.strip_prefix(':')?.split_once(':')?;
        Some(Key::new(ConsumerGroup::new(group).ok()?, parse_id(id)?))
    }

    pub(crate) fn tag(&self) -> Option<&str> {
        split_at_tag(&self.prefix).map(|(_, tag, _)| tag)
    }

    /// Returns a key in the same hash slot as those of the store.
    pub(crate) fn tagged(&self, name: &str) -> String {
        match self.tag() {
            Some(tag) => format!("{{{tag}}}:{name}"),
            None => name.into(),
        }
    }

    pub(crate) fn slot(&self) -> Slot {
        Slot::for_key(&self.absent)
    }
}

pub(crate) fn parse_id(text: &str) -> Option<MessageId> {
    MessageId::from_uuid(Uuid::try_parse(text).ok()?).ok()
}

/// Returns the text before a hash tag, the tag without its braces, and the text after it.
pub(crate) fn split_at_tag(key: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = key.split_once('{')?;
    let (tag, after) = rest.split_once('}')?;
    (!tag.is_empty()).then_some((before, tag, after))
}

/// The number of hash slots in a cluster.
pub(crate) const SLOTS: u16 = 16_384;

/// Returns whether a slot has one of these numbers. The driver does not reveal the number itself.
pub(crate) fn is_slot_in(slot: Slot, mut numbers: impl Iterator<Item = u16>) -> bool {
    numbers.any(|number| Slot::new(number) == Some(slot))
}
