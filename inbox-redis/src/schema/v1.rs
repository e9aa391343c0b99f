//! The keys of schema version 1, and their migration.
//!
//! | key | contents |
//! | --- | --- |
//! | `PREFIX:{TAG}:GROUP:ID` | a record; without a tag, the id stands between the braces |
//! | `PREFIX:{TAG}:GROUP:ID:letter` | a dead letter |
//! | `PREFIX:{TAG}:GROUP:letters` | the list of dead letters; without a tag, the braces are empty |

use inbox_core::{ConsumerGroup, Key, MessageId, Result, to_ticks};
use redis::Pipeline;

use crate::connection::{Connection, pipeline};
use crate::keys::{parse_id, split_at_tag};
use crate::record::{MICROSECOND, V1_CLAIM};
use crate::scan::Scan;
use crate::script;
use crate::shared::Shared;

const MIGRATE: &str = "read or migrate the keys of schema version 1";

/// The characters of a group that were escaped. The first must be escaped first, and restored last.
const ESCAPES: [(&str, &str); 4] = [("%", "%25"), (":", "%3A"), ("{", "%7B"), ("}", "%7D")];

/// The prefix and the tag of a store of version 1.
pub(crate) struct OldKeys {
    prefix: String,
    tag: Option<String>,
}

/// A message that has a record or a dead letter of version 1.
pub(super) struct OldMessage {
    key: Key,
    /// When its dead letter died and, if that is known, was published, in microseconds. Empty without a dead letter.
    times: Vec<i64>,
}

impl OldKeys {
    /// Finds the old settings for today's prefix, which can be `PREFIX`, `{TAG}:PREFIX` or `PREFIX:{TAG}`.
    pub(super) fn of(prefix: &str) -> Option<Self> {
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

    pub(super) fn letters(&self, group: &ConsumerGroup) -> String {
        self.name("", group, "letters")
    }

    fn name(&self, default_tag: &str, group: &ConsumerGroup, end: &str) -> String {
        let tag = self.tag.as_deref().unwrap_or(default_tag);
        let escape = |group: String, (plain, escaped)| group.replace(plain, escaped);
        let group = ESCAPES.into_iter().fold(group.to_string(), escape);
        format!("{}:{{{tag}}}:{group}:{end}", self.prefix)
    }

    /// Returns the tag and the message of an old record or dead letter with this prefix.
    fn parse<'a>(&self, name: &'a str) -> Option<(Option<&'a str>, Key)> {
        let name = name.strip_suffix(":letter").unwrap_or(name);
        let (tag, rest) = name.strip_prefix(&self.prefix)?.strip_prefix(":{")?.split_once("}:")?;
        let (group, id) = rest.split_once(':')?;
        let restore = |group: String, (plain, escaped)| group.replace(escaped, plain);
        let group = ESCAPES.into_iter().rfold(group.to_owned(), restore);
        let key = Key::new(ConsumerGroup::new(group).ok()?, parse_id(id)?);
        Some(((tag != id).then_some(tag), key))
    }

    /// If this is an old key with another tag, returns the prefix with which a store would find it.
    pub(super) fn other_prefix(&self, name: &str) -> Option<String> {
        match self.parse(name)? {
            (tag, _) if tag == self.tag.as_deref() => None,
            (Some(tag), _) => Some(format!("{{{tag}}}:{}", self.prefix)),
            (None, _) => Some(self.prefix.clone()),
        }
    }

    pub(super) async fn scan<'a>(&self, shared: &'a Shared) -> Result<Scan<'a>> {
        Scan::starting_with(shared, &format!("{}:{{", self.prefix)).await
    }

    /// Returns the old messages among some keys. It looks at the values, because today's keys can have similar names.
    pub(super) async fn messages(&self, connection: &mut Connection, names: &[String]) -> Result<Vec<OldMessage>> {
        let parsed = names.iter().filter_map(|name| self.parse(name));
        let own = parsed.filter(|(tag, _)| *tag == self.tag.as_deref());
        let keys: Vec<Key> = own.map(|(_, key)| key).collect();
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let mut reads = Pipeline::new();
        for key in &keys {
            let record = self.record(key.group(), key.id());
            reads.cmd("MGET").arg(&record);
            reads
                .cmd("HMGET")
                .arg((format!("{record}:letter"), "died_at", "published_at"));
        }
        let replies: Vec<Vec<Option<String>>> = connection.send(&reads, MIGRATE).await?;
        let micros =
            |time: &Option<String>| Some(to_ticks(humantime::parse_rfc3339(time.as_ref()?).ok()?, MICROSECOND));
        let messages = keys
            .into_iter()
            .zip(replies.chunks_exact(2))
            .filter_map(|(key, replies)| {
                let has_record = replies[0].iter().flatten().any(|value| value.contains(V1_CLAIM));
                let times: Vec<i64> = replies[1].iter().map_while(micros).collect();
                (has_record || !times.is_empty()).then_some(OldMessage { key, times })
            });
        Ok(messages.collect())
    }

    /// Moves each message in one step, so that a claim always finds its record under one of the two keys. Returns the
    /// number of messages that no other process has moved first.
    pub(super) async fn migrate(
        &self,
        shared: &Shared,
        connection: &mut Connection,
        messages: &[OldMessage],
    ) -> Result<u64> {
        let commands = pipeline(messages.iter().enumerate().map(|(index, OldMessage { key, times })| {
            let record = self.record(key.group(), key.id());
            let names = (&record, format!("{record}:letter"), self.letters(key.group()));
            let call = shared.script_for(&script::MIGRATE, key).arg(names).arg(times);
            // The first command also loads the script.
            if index == 0 { call.with_text() } else { call.by_hash() }
        }));
        let moved: Vec<u64> = connection.send(&commands, MIGRATE).await?;
        Ok(moved.iter().sum())
    }
}
