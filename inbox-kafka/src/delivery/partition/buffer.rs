//! [`Buffer`] holds a partition's unacked messages in the [blocks](Block) in which they arrived.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use crate::message::block::{Block, Record};

/// Numbers a partition's messages in the order of their arrival. The offset alone is ambiguous, because Kafka reuses
/// offsets after truncating the log.
pub(super) type Arrival = u64;

#[derive(Debug, Default)]
pub(super) struct Buffer {
    /// The blocks that have an unacked message, by the arrival of their first message.
    blocks: BTreeMap<Arrival, Unfinished>,
    pub(super) arrivals: Arrival,
}

#[derive(Debug)]
struct Unfinished {
    block: Arc<Block>,
    /// One for each message. `None` once it is acked.
    states: Vec<Option<State>>,
    unacked: usize,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct State {
    pub(super) deliveries: u32,
    /// When to redeliver the message. Set only while it is nacked.
    pub(super) due: Option<Instant>,
    /// Set if the client rewound to this message's offset or earlier after receiving it. The offset may now belong to a
    /// different message.
    pub(super) is_replaced: bool,
}

/// An unacked message.
pub(super) struct Entry<'b> {
    pub(super) block: &'b Arc<Block>,
    pub(super) index: usize,
    pub(super) record: &'b Record,
    pub(super) state: &'b mut State,
}

impl Unfinished {
    fn unacked(&self) -> impl Iterator<Item = (usize, State)> {
        (self.states.iter().enumerate()).filter_map(|(index, state)| Some((index, (*state)?)))
    }

    /// Returns whether the block takes more than twice the memory that its unacked messages are charged for.
    fn is_sparse(&self) -> bool {
        let charged = || self.unacked().map(|(index, _)| self.block.records()[index].memory());
        self.unacked < self.states.len() && self.block.memory() > 2 * charged().sum::<usize>()
    }
}

fn index_of(arrival: Arrival, first_of_block: Arrival) -> Option<usize> {
    usize::try_from(arrival - first_of_block).ok()
}

impl Buffer {
    /// Adds a block that is not empty.
    pub(super) fn push(&mut self, block: Arc<Block>) {
        let unacked = block.records().len();
        let states = vec![Some(State::default()); unacked];
        self.blocks.insert(self.arrivals, Unfinished { block, states, unacked });
        self.arrivals += unacked as u64;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    pub(super) fn offset(&self, arrival: Arrival) -> Option<i64> {
        let (first, unfinished) = self.blocks.range(..=arrival).next_back()?;
        Some(unfinished.block.records().get(index_of(arrival, *first)?)?.offset)
    }

    /// Returns `None` if the message is acked.
    pub(super) fn get(&mut self, arrival: Arrival) -> Option<Entry<'_>> {
        let (first, Unfinished { block, states, .. }) = self.blocks.range_mut(..=arrival).next_back()?;
        let index = index_of(arrival, *first)?;
        Some(Entry {
            state: states.get_mut(index)?.as_mut()?,
            record: &block.records()[index],
            block,
            index,
        })
    }

    /// Returns `None` if the message was already acked.
    pub(super) fn ack(&mut self, arrival: Arrival) -> Option<(Record, State)> {
        let (&first, unfinished) = self.blocks.range_mut(..=arrival).next_back()?;
        let index = index_of(arrival, first)?;
        let state = unfinished.states.get_mut(index)?.take()?;
        let record = unfinished.block.records()[index];
        unfinished.unacked -= 1;
        if unfinished.unacked == 0 {
            self.blocks.remove(&first);
        }
        Some((record, state))
    }

    /// Marks the messages from `offset` on as [replaced](State::is_replaced).
    pub(super) fn mark_replaced(&mut self, offset: i64) {
        for Unfinished { block, states, .. } in self.blocks.values_mut() {
            for (state, record) in states.iter_mut().zip(block.records()) {
                if let Some(state) = state {
                    state.is_replaced |= record.offset >= offset;
                }
            }
        }
    }

    pub(super) fn lowest_offset(&self) -> Option<i64> {
        // The offsets of a block ascend.
        let first = |one: &Unfinished| Some(one.block.records()[one.unacked().next()?.0].offset);
        self.blocks.values().filter_map(first).min()
    }

    /// Copies the unacked messages out of mostly acked blocks, so that a few slow messages do not keep those alive.
    pub(super) fn compact(&mut self) {
        let mut singles = Vec::new();
        self.blocks.retain(|first, unfinished| {
            if !unfinished.is_sparse() {
                return true;
            }
            singles.extend(unfinished.unacked().map(|(index, state)| {
                let single = Unfinished {
                    block: Arc::new(unfinished.block.only(index)),
                    states: vec![Some(state)],
                    unacked: 1,
                };
                (first + index as u64, single)
            }));
            false
        });
        self.blocks.extend(singles);
    }

    /// Returns the number of messages whose memory we hold.
    #[cfg(test)]
    pub(super) fn held(&self) -> usize {
        self.blocks.values().map(|one| one.states.len()).sum()
    }
}
