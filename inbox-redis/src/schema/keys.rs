//! [`Keys`], the names of the store's keys.

use std::fmt::Write as _;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, MessageId};
use redis::cluster_routing::Slot;

pub(crate) struct Keys {
    pub(crate) prefix: String,
    /// The hash that stores the schema version and the number of shards.
    pub(crate) schema: String,
    /// A key that never exists. Every script call and scan names this key, in order to fail during cluster resharding.
    ///
    /// While our hash slot is moving between two nodes, each node has only some of the store's keys, so a script or
    /// scan would see incomplete data. During that time, Redis Cluster rejects any command that names a missing key.
    pub(crate) absent: String,
    /// A scratch key, written only to test that writes are accepted and replicated.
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

    /// Returns the key that remembers a recent scan which set the TTLs of the group's records. The key's value is
    /// the retention that the scan applied, in milliseconds.
    pub(crate) fn extended(&self, group: &ConsumerGroup) -> String {
        format!("{}:extended:{group}", self.prefix)
    }

    /// Returns the pub/sub channel on which scripts announce that the group has a due message.
    pub(crate) fn channel(&self, group: &ConsumerGroup) -> String {
        format!("{}:due:{group}", self.prefix)
    }

    /// Parses a record key into its group and message id. Returns `None` for any other kind of key.
    pub(crate) fn parse_record(&self, key: &str) -> Option<Key> {
        parse_id_and_group(key.strip_prefix(&self.prefix)?)
    }

    /// Returns the messages whose record or pending hash is among `names`. A message can appear twice.
    pub(crate) fn parse_messages(&self, names: &[String]) -> Vec<Key> {
        let parse = |name: &String| {
            let rest = name.strip_prefix(&self.prefix)?;
            parse_id_and_group(rest.strip_prefix(":pending").unwrap_or(rest))
        };
        names.iter().filter_map(parse).collect()
    }

    pub(crate) fn tag(&self) -> Option<&str> {
        split_at_tag(&self.prefix).map(|(_, tag, _)| tag)
    }

    /// Prefixes `name` with the store's hash tag, if any, so that the key maps to the store's hash slot.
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

/// Parses `:ID:GROUP`.
fn parse_id_and_group(text: &str) -> Option<Key> {
    let (id, group) = text.strip_prefix(':')?.split_once(':')?;
    Some(Key::new(ConsumerGroup::new(group).ok()?, parse_id(id)?))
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

/// Returns whether the slot's number is in `numbers`. We compare one by one because `Slot` does not expose its number.
pub(crate) fn is_slot_in(slot: Slot, mut numbers: impl Iterator<Item = u16>) -> bool {
    numbers.any(|number| Slot::new(number) == Some(slot))
}
