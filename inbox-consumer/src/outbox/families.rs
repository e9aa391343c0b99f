//! [`Families`]: detects that many similar subjects are failing, so that the relay need not time out on each of them.
//! Does no I/O and reads no clock.
//!
//! With subjects such as `orders.17.paid`, every message can have its own subject, and only the broker knows which ones
//! share a stream. Grouping them into a *family* is therefore a guess: every subject in a failing family can still be
//! picked for a test publish, and a single response clears the family's failure.
//!
//! Only slow calls count as failures here. A fast error says nothing about other subjects, and does not tie up a
//! worker.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use inbox_core::store::internal::cut_error;
use tokio::time::Instant;

/// A family of similar subjects counts as failing once this many distinct members have failed with no success in
/// between.
const FAILURE_THRESHOLD: usize = 32;

/// A family's failure state is evicted after this long without a failed publish call.
const FAILURE_TTL: Duration = Duration::from_secs(30);

/// At most this many subjects are remembered as healthy.
const MAX_HEALTHY: usize = 1_024;

/// Identifies a family of subjects by their first segment (prefix), their words without ids (pattern), or both.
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
    /// The members that have failed, up to [`FAILURE_THRESHOLD`] of them.
    members: HashSet<String>,
    latest: Instant,
    /// The reason for postponing the family's messages. Set once the family counts as failing.
    reason: Option<Arc<str>>,
}

#[derive(Default)]
pub(super) struct Families {
    failures: HashMap<FamilyKey, Failures>,
    /// Subjects that succeeded while others were failing. They are exempt from their families' backoff until they fail
    /// themselves.
    healthy: HashSet<String>,
}

impl Families {
    /// Returns the reason for postponing a subject's messages, if the subject belongs to a failing family.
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

/// Returns the three families that a subject belongs to, each with the subject's member name in that family.
///
/// Subjects that share both prefix and pattern count as a single member of the two broader families, so they cannot
/// make those fail on their own.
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

/// Returns the subject without words that look like ids or UUID segments. For example, `orders.17.paid` becomes
/// `orders.paid`.
fn pattern_of(subject: &str) -> String {
    let is_id = |word: &str| word.contains(char::is_numeric) || word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let words = subject.split(|character: char| !character.is_alphanumeric());
    words.filter(|word| !is_id(word)).collect::<Vec<_>>().join(".")
}
