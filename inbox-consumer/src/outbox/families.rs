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
const FAILURE_TTL: Duration = Duration::from_secs(30);

/// At most this many subjects are remembered as healthy.
const MAX_HEALTHY: usize = 1_024;

/// What the subjects of a family have in common.
#[derive(PartialEq, Eq, Hash)]
enum FamilyKey {
    /// Such as `orders.17.paid` and `orders.18.paid`.
    PrefixAndPattern(String, String),
    /// Such as `orders.ann.paid` and `orders.bob.paid`.
    Prefix(String),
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
    failures: HashMap<FamilyKey, Failures>,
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
            .find_map(|(key, _)| self.failures.get(key)?.reason.clone())
    }

    fn excludes(&self, subject: &str) -> bool {
        self.failures.is_empty() || self.healthy.contains(subject)
    }

    pub(super) fn record_success(&mut self, subject: &str) {
        if self.excludes(subject) {
            return;
        }
        for (key, _) in families_of(subject) {
            self.failures.remove(&key);
        }
        if self.healthy.len() == MAX_HEALTHY {
            self.healthy.clear();
        }
        self.healthy.insert(subject.into());
    }

    pub(super) fn record_failure(&mut self, subject: &str, reason: &str, now: Instant) {
        self.healthy.remove(subject);
        for (key, member) in families_of(subject) {
            let failures = self.failures.entry(key).or_insert_with(|| Failures {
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

    pub(super) fn evict_expired(&mut self, now: Instant) {
        self.failures.retain(|_, failures| now < failures.latest + FAILURE_TTL);
        self.failures.shrink_to_fit();
    }
}

/// Returns each family of a subject, and what it counts as there. All subjects of the first are one member of the others.
fn families_of(subject: &str) -> [(FamilyKey, String); 3] {
    let prefix = subject.split(['.', '/', ':']).next().unwrap_or_default();
    let pattern = pattern_of(subject);
    [
        (
            FamilyKey::PrefixAndPattern(prefix.into(), pattern.clone()),
            subject.into(),
        ),
        (FamilyKey::Prefix(prefix.into()), pattern.clone()),
        (FamilyKey::Pattern(pattern), prefix.into()),
    ]
}

/// Returns the words of a subject that look like no id, and like no part of a UUID.
fn pattern_of(subject: &str) -> String {
    let is_id = |word: &str| word.contains(char::is_numeric) || word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let words = subject.split(|character: char| !character.is_alphanumeric());
    words.filter(|word| !is_id(word)).collect::<Vec<_>>().join(".")
}
