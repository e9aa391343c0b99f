//! [`Families`]: finds out that many similar subjects fail, so that the relay need not try each of them. It does no I/O and
//! reads no clock.
//!
//! Subjects such as `orders.17.paid` can be as many as messages, and only the broker knows which share a stream. So a family
//! is a guess: each of its subjects keeps a chance of a probe, and a single answer ends its failure.
//!
//! Only slow calls count as failures here. A quick refusal says nothing of other subjects, and keeps no worker waiting.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use inbox_core::store::internal::cut_error;
use tokio::time::Instant;

/// A family fails if this many of its members have failed since any has worked.
const FAILURE_THRESHOLD: usize = 32;

/// A family is forgotten if none of its calls has failed for this long.
const MEMORY: Duration = Duration::from_secs(30);

/// At most this many subjects are remembered as healthy.
const MOST_HEALTHY: usize = 1_024;

/// What the subjects of a family have in common.
#[derive(PartialEq, Eq, Hash)]
enum Name {
    /// Such as `orders.17.paid` and `orders.18.paid`.
    FirstPartAndPattern(String, String),
    /// Such as `orders.ann.paid` and `orders.bob.paid`.
    FirstPart(String),
    /// Such as `shop17.orders` and `shop18.orders`.
    Pattern(String),
}

struct Failures {
    /// At most [`FAILURE_THRESHOLD`].
    members: HashSet<String>,
    latest: Instant,
    /// Set if the family fails.
    reason: Option<Arc<str>>,
}

#[derive(Default)]
pub(super) struct Families {
    failures: HashMap<Name, Failures>,
    /// Subjects that have worked while others failed. They belong to no family until they fail.
    healthy: HashSet<String>,
}

impl Families {
    /// Returns why the messages of a subject should wait, if one of its families fails.
    pub(super) fn reason(&self, subject: &str) -> Option<Arc<str>> {
        if self.excludes(subject) {
            return None;
        }
        let families = families_of(subject);
        families
            .iter()
            .find_map(|(name, _)| self.failures.get(name)?.reason.clone())
    }

    fn excludes(&self, subject: &str) -> bool {
        self.failures.is_empty() || self.healthy.contains(subject)
    }

    pub(super) fn worked(&mut self, subject: &str) {
        if self.excludes(subject) {
            return;
        }
        for (name, _) in families_of(subject) {
            self.failures.remove(&name);
        }
        if self.healthy.len() == MOST_HEALTHY {
            self.healthy.clear();
        }
        self.healthy.insert(subject.into());
    }

    pub(super) fn failed(&mut self, subject: &str, reason: &str, now: Instant) {
        self.healthy.remove(subject);
        for (name, member) in families_of(subject) {
            let failures = self.failures.entry(name).or_insert_with(|| Failures {
                members: HashSet::new(),
                latest: now,
                reason: None,
            });
            failures.latest = now;
            if failures.members.len() < FAILURE_THRESHOLD {
                failures.members.insert(member);
            }
            if failures.members.len() == FAILURE_THRESHOLD {
                failures.reason = Some(cut_error(&format!("many similar subjects fail: {reason}")).into());
            }
        }
    }

    pub(super) fn forget_unused(&mut self, now: Instant) {
        self.failures.retain(|_, failures| now < failures.latest + MEMORY);
        self.failures.shrink_to_fit();
    }
}

/// Returns each family of a subject, and what it counts as there. All subjects of the first are one member of the others.
fn families_of(subject: &str) -> [(Name, String); 3] {
    let first_part = subject.split(['.', '/', ':']).next().unwrap_or_default();
    let pattern = pattern_of(subject);
    [
        (
            Name::FirstPartAndPattern(first_part.into(), pattern.clone()),
            subject.into(),
        ),
        (Name::FirstPart(first_part.into()), pattern.clone()),
        (Name::Pattern(pattern), first_part.into()),
    ]
}

/// Returns the words of a subject that look like no id, and like no part of a UUID.
fn pattern_of(subject: &str) -> String {
    let is_id = |word: &str| word.contains(char::is_numeric) || word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let words = subject.split(|character: char| !character.is_alphanumeric());
    words.filter(|word| !is_id(word)).collect::<Vec<_>>().join(".")
}
