//! [`Tags`]: finds the fewest acks for the finished deliveries of a channel.

use std::collections::BTreeSet;
use std::mem;

use lapin::options::BasicAckOptions;
use lapin::types::DeliveryTag;

pub(crate) type Ack = (DeliveryTag, BasicAckOptions);

/// The tags that the server still waits for.
#[derive(Debug, Default)]
pub(crate) struct Tags {
    open: BTreeSet<DeliveryTag>,
    finished: BTreeSet<DeliveryTag>,
}

impl Tags {
    pub(crate) fn open(&mut self, tag: DeliveryTag) {
        self.open.insert(tag);
    }

    pub(crate) fn is_open(&self, tag: DeliveryTag) -> bool {
        self.open.contains(&tag)
    }

    /// Ignores tags that are not open, because a second ack would close the channel. Returns the highest of the others.
    pub(crate) fn finish(&mut self, tags: impl IntoIterator<Item = DeliveryTag>) -> Option<DeliveryTag> {
        let mut tags: Vec<_> = tags.into_iter().filter(|tag| self.open.remove(tag)).collect();
        let last = *tags.iter().max()?;
        if self.open.first().is_none_or(|first| last < *first) {
            // Keep only the last tag, because its ack covers the others.
            tags.retain(|tag| *tag == last);
        }
        self.finished.extend(tags);
        Some(last)
    }

    /// Returns whether a tag is finished, and has no ack yet.
    pub(crate) fn is_ack_pending(&self, tag: DeliveryTag) -> bool {
        self.finished.contains(&tag)
    }

    /// Returns one ack for all finished tags before the first open one. The others need one each, and stay here if they
    /// are more than `max_single`.
    pub(crate) fn take_acks(&mut self, max_single: usize) -> Vec<Ack> {
        let after = self.open.first().map(|first| self.finished.split_off(first));
        let before = mem::replace(&mut self.finished, after.unwrap_or_default());
        let mut acks = Vec::from_iter(before.last().map(|tag| (*tag, BasicAckOptions { multiple: true })));
        if self.finished.len() <= max_single {
            let single = mem::take(&mut self.finished).into_iter();
            acks.extend(single.map(|tag| (tag, BasicAckOptions { multiple: false })));
        }
        acks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subset(bits: u8) -> BTreeSet<DeliveryTag> {
        (1..=6).filter(|tag| bits >> (tag - 1) & 1 == 1).collect()
    }

    #[test]
    fn acks_cover_exactly_the_finished_tags_and_name_none_twice() {
        for first in 0..64 {
            for second in 0..64 {
                let (mut tags, mut at_server) = (Tags::default(), subset(!0));
                (1..=6).for_each(|tag| tags.open(tag));
                for (finished, max_single) in [(first, 1), (second, 1), (0, usize::MAX)] {
                    tags.finish(subset(finished));
                    for (tag, options) in tags.take_acks(max_single) {
                        assert!(at_server.remove(&tag));
                        at_server.retain(|other| !options.multiple || *other > tag);
                    }
                    assert!(at_server.is_superset(&tags.open));
                }
                assert_eq!(at_server, subset(!(first | second)));
            }
        }
    }
}
