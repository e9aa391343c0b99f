//! [`Tags`], which computes the fewest acks that cover a channel's finished deliveries.

use std::collections::BTreeSet;
use std::mem;

use lapin::options::BasicAckOptions;
use lapin::types::DeliveryTag;

pub(crate) type Ack = (DeliveryTag, BasicAckOptions);

/// A channel's unacked delivery tags. A tag is `open` while its message is being processed, and then `finished` until
/// its ack is sent.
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

    /// Marks `tags` as finished, and returns the highest tag that was open. Tags that are not open are ignored, because
    /// acking a tag twice would close the channel.
    pub(crate) fn finish(&mut self, tags: impl IntoIterator<Item = DeliveryTag>) -> Option<DeliveryTag> {
        let mut tags: Vec<_> = tags.into_iter().filter(|tag| self.open.remove(tag)).collect();
        let last = *tags.iter().max()?;
        if self.open.first().is_none_or(|first| last < *first) {
            // No earlier delivery is still open, so a cumulative ack of the highest tag covers all the others.
            tags.retain(|tag| *tag == last);
        }
        self.finished.extend(tags);
        Some(last)
    }

    /// Returns whether `tag` is finished but its ack has not been sent yet.
    pub(crate) fn is_ack_pending(&self, tag: DeliveryTag) -> bool {
        self.finished.contains(&tag)
    }

    /// Removes and returns the acks to send now.
    ///
    /// A cumulative ack must not cover a delivery that is still being processed (open). For example, suppose that tag 3
    /// is open, and 1, 2, 4 and 5 are finished. A cumulative ack of 2 covers 1 and 2, but 4 and 5 need individual acks.
    ///
    /// If more than `max_single` individual acks are needed, all of them are left for a later call.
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
