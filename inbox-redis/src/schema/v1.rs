//! The key layout of schema version 1.
//!
//! | key | contents |
//! | --- | --- |
//! | `PREFIX:{TAG}:GROUP:ID` | a record |
//! | `PREFIX:{TAG}:GROUP:ID:letter` | a dead letter |
//! | `PREFIX:{TAG}:GROUP:letters` | the list of dead letters |
//!
//! `TAG` is the store's Redis Cluster hash tag. If the store has no hash tag, the first two keys use the message id as
//! `TAG`, and the list's key has empty braces.

use inbox_core::{ConsumerGroup, Key, MessageId};

use super::keys::{parse_id, split_at_tag};

/// The characters that version 1 percent-encoded in group names. `%` must be encoded first and decoded last.
const ESCAPES: [(&str, &str); 4] = [("%", "%25"), (":", "%3A"), ("{", "%7B"), ("}", "%7D")];

/// Builds and parses the keys that a store with this prefix and hash tag used in schema version 1.
pub(crate) struct OldKeys {
    prefix: String,
    tag: Option<String>,
}

impl OldKeys {
    /// Splits the store's configured prefix into the two parts that version 1 keys are built from: a plain prefix and
    /// an optional hash tag. Returns `None` unless `prefix` has the form `PREFIX`, `{TAG}:PREFIX` or `PREFIX:{TAG}`.
    pub(crate) fn of(prefix: &str) -> Option<Self> {
        let (prefix, tag) = match split_at_tag(prefix) {
            None => (prefix, None),
            Some(("", tag, after)) => (after.strip_prefix(':')?, Some(tag)),
            Some((before, tag, "")) => (before.strip_suffix(':')?, Some(tag)),
            Some(_) => return None,
        };
        (!prefix.contains(['{', '}'])).then(|| Self {
            prefix: prefix.into(),
            tag: tag.map(Into::into),
        })
    }

    pub(crate) fn record(&self, group: &ConsumerGroup, id: MessageId) -> String {
        let id = id.to_string();
        self.name(&id, group, &id)
    }

    pub(crate) fn dead_letters(&self, group: &ConsumerGroup) -> String {
        self.name("", group, "letters")
    }

    fn name(&self, default_tag: &str, group: &ConsumerGroup, end: &str) -> String {
        let tag = self.tag.as_deref().unwrap_or(default_tag);
        let escape = |group: String, (plain, escaped)| group.replace(plain, escaped);
        let group = ESCAPES.into_iter().fold(group.to_string(), escape);
        format!("{}:{{{tag}}}:{group}:{end}", self.prefix)
    }

    /// Parses the key of a version 1 record or dead letter with our prefix into its hash tag, group and message id.
    fn parse<'a>(&self, name: &'a str) -> Option<(Option<&'a str>, Key)> {
        let name = name.strip_suffix(":letter").unwrap_or(name);
        let (tag, rest) = name.strip_prefix(&self.prefix)?.strip_prefix(":{")?.split_once("}:")?;
        let (group, id) = rest.split_once(':')?;
        let restore = |group: String, (plain, escaped)| group.replace(escaped, plain);
        let group = ESCAPES.into_iter().rfold(group.to_owned(), restore);
        let key = Key::new(ConsumerGroup::new(group).ok()?, parse_id(id)?);
        Some(((tag != id).then_some(tag), key))
    }

    /// Checks whether `name` is a version 1 key with our prefix but a different hash tag, which this store does not
    /// see. If so, returns the prefix that the user would have to configure to see the key.
    pub(crate) fn other_prefix(&self, name: &str) -> Option<String> {
        match self.parse(name)? {
            (tag, _) if tag == self.tag.as_deref() => None,
            (Some(tag), _) => Some(format!("{{{tag}}}:{}", self.prefix)),
            (None, _) => Some(self.prefix.clone()),
        }
    }

    /// Returns the group and message id if `name` is a version 1 record or dead letter with our prefix and hash tag.
    pub(crate) fn parse_own(&self, name: &str) -> Option<Key> {
        let (tag, key) = self.parse(name)?;
        (tag == self.tag.as_deref()).then_some(key)
    }

    /// Returns the string that all version 1 keys with our prefix start with, whatever their hash tag.
    pub(crate) fn start(&self) -> String {
        format!("{}:{{", self.prefix)
    }
}
