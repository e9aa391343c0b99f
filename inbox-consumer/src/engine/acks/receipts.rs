//! [`Receipts`]: a slab of the receipts of unacknowledged deliveries, with constant-time lookup.

use slab::Slab;

use crate::engine::job::DeliveryNumber;

pub(crate) struct Receipts<R> {
    slots: Slab<(DeliveryNumber, R)>,
    newest: DeliveryNumber,
}

impl<R> Receipts<R> {
    pub(crate) fn new() -> Self {
        Self {
            slots: Slab::new(),
            newest: DeliveryNumber::default(),
        }
    }

    pub(crate) fn insert(&mut self, receipt: R) -> DeliveryNumber {
        self.newest = DeliveryNumber {
            serial: self.newest.serial + 1,
            slot: self.slots.vacant_key(),
        };
        self.slots.insert((self.newest, receipt));
        self.newest
    }

    pub(crate) fn get(&self, number: DeliveryNumber) -> Option<&R> {
        let (occupant, receipt) = self.slots.get(number.slot)?;
        (*occupant == number).then_some(receipt)
    }

    pub(crate) fn remove(&mut self, number: DeliveryNumber) -> Option<R> {
        self.get(number)?;
        Some(self.slots.remove(number.slot).1)
    }

    pub(crate) fn clear(&mut self) {
        self.slots.clear();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(crate) const fn newest(&self) -> DeliveryNumber {
        self.newest
    }

    /// Returns the receipts in the order of their deliveries, up to and including `last`.
    pub(crate) fn up_to(&self, last: DeliveryNumber) -> impl Iterator<Item = &R> {
        let all = self.slots.iter().map(|(_, entry)| entry);
        let mut entries: Vec<_> = all.filter(|(number, _)| *number <= last).collect();
        entries.sort_unstable_by_key(|(number, _)| *number);
        entries.into_iter().map(|(_, receipt)| receipt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_slot_keeps_deliveries_apart_and_in_order() {
        let mut receipts = Receipts::new();
        let [first, second] = ["first", "second"].map(|receipt| receipts.insert(receipt));
        assert_eq!(receipts.remove(first), Some("first"));
        let third = receipts.insert("third");
        assert_eq!(third.slot, first.slot);

        assert_eq!(receipts.remove(first), None);
        assert!(receipts.up_to(third).eq(&["second", "third"]));
        assert!(receipts.up_to(second).eq(&["second"]));
    }
}
