//! [`Receipts`]: the receipts of unacknowledged deliveries, in the order of their arrival.

use std::collections::VecDeque;

use crate::engine::job::DeliveryNumber;

/// Below this length, removed receipts are not worth a compaction.
const MIN_COMPACTED: usize = 1024;

/// A fetch's receipts are adjacent, so a batch reads and removes them with few cache misses.
pub(crate) struct Receipts<R> {
    /// Sorted by number. A removed receipt leaves `None` until it reaches the front, or until the next compaction.
    slots: VecDeque<(DeliveryNumber, Option<R>)>,
    open: usize,
    newest: DeliveryNumber,
}

impl<R> Receipts<R> {
    pub(crate) fn new() -> Self {
        Self {
            slots: VecDeque::new(),
            open: 0,
            newest: DeliveryNumber::default(),
        }
    }

    pub(crate) fn insert(&mut self, receipt: R) -> DeliveryNumber {
        // A slow delivery at the front would otherwise keep the slots of all later ones.
        if self.slots.len() >= MIN_COMPACTED.max(4 * self.open) {
            self.slots.retain(|(_, receipt)| receipt.is_some());
        }
        self.newest.0 += 1;
        self.open += 1;
        self.slots.push_back((self.newest, Some(receipt)));
        self.newest
    }

    fn index(&self, number: DeliveryNumber) -> Option<usize> {
        // The numbers since the last compaction are consecutive.
        let newer = usize::try_from(self.newest.0.checked_sub(number.0)?).ok()?;
        let expected = self.slots.len().checked_sub(newer + 1);
        (expected.filter(|index| self.slots[*index].0 == number))
            .or_else(|| self.slots.binary_search_by_key(&number, |(number, _)| *number).ok())
    }

    pub(crate) fn get(&self, number: DeliveryNumber) -> Option<&R> {
        self.slots[self.index(number)?].1.as_ref()
    }

    pub(crate) fn remove(&mut self, number: DeliveryNumber) -> Option<R> {
        let index = self.index(number)?;
        let receipt = self.slots[index].1.take()?;
        self.open -= 1;
        while self.slots.front().is_some_and(|(_, receipt)| receipt.is_none()) {
            self.slots.pop_front();
        }
        Some(receipt)
    }

    pub(crate) fn clear(&mut self) {
        self.slots.clear();
        self.open = 0;
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.open == 0
    }

    pub(crate) const fn newest(&self) -> DeliveryNumber {
        self.newest
    }

    /// Returns the receipts in the order of their deliveries, up to and including `last`.
    pub(crate) fn up_to(&self, last: DeliveryNumber) -> impl Iterator<Item = &R> {
        let slots = self.slots.iter().take_while(move |(number, _)| *number <= last);
        slots.filter_map(|(_, receipt)| receipt.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_deliveries_stay_in_order_and_keep_no_other_slots() {
        let mut receipts = Receipts::new();
        let mut slow = Vec::new();
        for value in 0..10 * MIN_COMPACTED {
            let number = receipts.insert(value);
            if value % 1_000 == 0 {
                slow.push((number, value));
            } else {
                assert_eq!([(); 2].map(|()| receipts.remove(number)), [Some(value), None]);
            }
            assert!(receipts.slots.len() <= MIN_COMPACTED);
        }
        assert!(receipts.up_to(slow[2].0).eq(&[0, 1_000, 2_000]));
        for (number, value) in slow.into_iter().rev() {
            assert_eq!(receipts.get(number), Some(&value));
            assert_eq!(receipts.remove(number), Some(value));
        }
        assert!(receipts.is_empty() && receipts.slots.is_empty());
    }
}
