//! Compares the effects with what was published and acknowledged. It knows nothing about the inbox.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::ops::Range;

use crate::workload::{Effect, Event, Group, id_of};

/// An event, and the first position that the broker confirmed for it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Published {
    pub(crate) event: Event,
    pub(crate) position: u64,
}

/// What a group has done.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Observed {
    pub(crate) group: Group,
    /// Everything up to this position is acknowledged.
    pub(crate) acknowledged: u64,
    /// Those of one key are in the order of their commits.
    pub(crate) effects: Vec<Effect>,
    /// The dead letters by the number of their event, if the group may end with some.
    pub(crate) dead_letters: HashMap<i64, DeadLetter>,
    /// The events whose commits can have been lost, here or on their way here. Later ones may overtake them.
    pub(crate) exposed: Vec<Range<i64>>,
}

impl Observed {
    fn is_exposed(&self, number: i64) -> bool {
        self.exposed.iter().any(|events| events.contains(&number))
    }
}

/// What a dead letter tells its operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeadLetter {
    SafeToRetry,
    MayHaveEffects,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Violation {
    Repeated(usize),
    Missing,
    NotFlagged,
    OvertakenBy(i64),
    NoProgress,
    NeverPublished,
    RolledBack(i64),
}

/// Returns the violations by the number of their event.
pub(crate) fn check(published: &[Published], observed: &Observed) -> BTreeMap<i64, Violation> {
    let mut turns: HashMap<i64, Vec<usize>> = HashMap::new();
    for (turn, &(number, _)) in observed.effects.iter().enumerate() {
        turns.entry(number).or_default().push(turn);
    }
    let mut violations = BTreeMap::new();
    let mut latest_of_key = HashMap::new();
    for &Published { event, position } in published {
        let dead_letter = observed.dead_letters.get(&event.number);
        let violation = match turns.remove(&event.number).unwrap_or_default()[..] {
            ref all @ [_, _, ..] => Some((event.number, Violation::Repeated(all.len()))),
            _ if position > observed.acknowledged => Some((event.number, Violation::NoProgress)),
            [] => dead_letter.is_none().then_some((event.number, Violation::Missing)),
            [_] if dead_letter == Some(&DeadLetter::SafeToRetry) => Some((event.number, Violation::NotFlagged)),
            [turn] => {
                let earlier = if observed.is_exposed(event.number) {
                    latest_of_key.get(&event.key).copied()
                } else {
                    latest_of_key.insert(event.key, (event.number, turn))
                };
                earlier
                    .filter(|&(_, its_turn)| observed.group.is_ordered() && its_turn > turn)
                    .map(|(earlier, _)| (earlier, Violation::OvertakenBy(event.number)))
            }
        };
        violations.extend(violation);
    }
    violations.extend(turns.into_keys().map(|number| (number, Violation::NeverPublished)));
    violations
}

/// Returns a violation for each shipment whose invoice was not committed. If billing has lost a commit, its invoice may have
/// been sent already. The second one then has another number, but the same id.
pub(crate) fn check_chain(billing: &Observed, shipments: &[Effect]) -> BTreeMap<i64, Violation> {
    let committed: HashSet<&Effect> = billing.effects.iter().collect();
    let others = shipments
        .iter()
        .filter(|shipment| !committed.contains(shipment) && !billing.is_exposed(shipment.0));
    others
        .map(|&(number, invoice)| (number, Violation::RolledBack(invoice)))
        .collect()
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Repeated(effects) => write!(f, "has {effects} effects"),
            Self::Missing => write!(f, "was acknowledged, but has no effect"),
            Self::NotFlagged => write!(f, "has an effect, but is a dead letter that looks safe to retry"),
            Self::OvertakenBy(later) => write!(f, "was overtaken by {}", id_of(*later)),
            Self::NoProgress => write!(f, "is still not acknowledged, although the faults have ended"),
            Self::NeverPublished => write!(f, "has an effect, but was never published"),
            Self::RolledBack(invoice) => write!(f, "was shipped for the invoice {invoice}, which was rolled back"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observed(group: Group, acknowledged: u64, effects: &[i64]) -> Observed {
        Observed {
            group,
            acknowledged,
            effects: effects.iter().map(|&number| (number, 0)).collect(),
            dead_letters: HashMap::new(),
            exposed: Vec::new(),
        }
    }

    fn violations(group: Group, acknowledged: u64, effects: &[i64]) -> Vec<(i64, Violation)> {
        violations_of(&observed(group, acknowledged, effects))
    }

    /// Checks three events, of which 0 and 2 have the same key.
    fn violations_of(observed: &Observed) -> Vec<(i64, Violation)> {
        let published = [(0, 7, 1), (1, 8, 2), (2, 7, 3)].map(|(number, key, position)| Published {
            event: Event {
                number,
                key,
                luck: 0,
                invoice: 0,
            },
            position,
        });
        check(&published, observed).into_iter().collect()
    }

    #[test]
    fn each_shipment_needs_a_committed_invoice_unless_that_commit_can_be_lost() {
        let mut billing = observed(Group::Billing, 3, &[0, 1, 2]);
        billing.exposed.push(2..3);
        let violations = check_chain(&billing, &[(0, 0), (1, 99), (2, 99)]);
        assert_eq!(violations, [(1, Violation::RolledBack(99))].into());
    }

    #[test]
    fn a_lost_commit_may_be_overtaken_and_nothing_else() {
        let with = |effects: &[i64], exposed| {
            let mut observed = observed(Group::Ordered, 3, effects);
            observed.exposed.push(exposed);
            violations_of(&observed)
        };
        assert_eq!(with(&[2, 1, 0], 0..1), []);
        assert_eq!(with(&[2, 1, 0], 1..3), [(0, Violation::OvertakenBy(2))]);
        assert_eq!(with(&[1, 2], 0..3), [(0, Violation::Missing)]);
        assert_eq!(with(&[0, 0, 1, 2], 0..3), [(0, Violation::Repeated(2))]);
    }

    #[test]
    fn order_only_matters_within_a_key_of_the_ordered_group() {
        assert_eq!(violations(Group::Ordered, 3, &[1, 0, 2]), []);
        assert_eq!(violations(Group::Racing, 3, &[2, 1, 0]), []);
        assert_eq!(
            violations(Group::Ordered, 3, &[2, 1, 0]),
            [(0, Violation::OvertakenBy(2))]
        );
    }

    #[test]
    fn a_dead_letter_needs_no_effect_but_must_admit_one() {
        let with = |effects: &[i64], dead_letter| {
            let mut observed = observed(Group::Racing, 3, effects);
            observed.dead_letters.insert(1, dead_letter);
            violations_of(&observed)
        };
        for dead_letter in [DeadLetter::SafeToRetry, DeadLetter::MayHaveEffects] {
            assert_eq!(with(&[0, 2], dead_letter), []);
            assert_eq!(with(&[0], dead_letter), [(2, Violation::Missing)]);
            assert_eq!(with(&[0, 1, 1, 2], dead_letter), [(1, Violation::Repeated(2))]);
        }
        assert_eq!(with(&[0, 1, 2], DeadLetter::MayHaveEffects), []);
        assert_eq!(with(&[0, 1, 2], DeadLetter::SafeToRetry), [(1, Violation::NotFlagged)]);
    }

    #[test]
    fn each_event_needs_exactly_one_effect() {
        for group in [Group::Ordered, Group::Racing, Group::Billing, Group::Shipping] {
            assert_eq!(violations(group, 3, &[0, 1, 1, 2]), [(1, Violation::Repeated(2))]);
            assert_eq!(violations(group, 3, &[0, 1]), [(2, Violation::Missing)]);
            assert_eq!(violations(group, 2, &[0, 1]), [(2, Violation::NoProgress)]);
            assert_eq!(violations(group, 3, &[0, 1, 2, 9]), [(9, Violation::NeverPublished)]);
        }
    }
}
