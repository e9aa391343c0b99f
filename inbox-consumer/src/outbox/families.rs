//! [`Families`]: detects that many similar subjects are failing, so that the relay need not time out on each of them.
//! Does no I/O and reads no clock.
//!
//! With subjects such as `orders.17.paid`, every message can have its own subject. If the stream behind them hangs, a
//! per-subject backoff does not help, because each new subject makes a worker wait again. We therefore group similar
//! subjects into a *family*, and postpone the whole family once many of its subjects have failed.
//!
//! The grouping is a guess, since only the broker knows which subjects share a stream. To limit the harm of a wrong
//! guess, any subject in a failing family can be picked for a [probe](super::destinations). One successful probe clears
//! the family's failure.
//!
//! Only slow calls count as failures here. A fast error says nothing about other subjects, and does not tie up a
//! worker.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use inbox_core::store::internal::cut_error;
use tokio::time::Instant;

/// A [family](self) counts as failing once this many distinct members have failed with no success in between.
const FAILURE_THRESHOLD: usize = 32;

/// A family's failure state is evicted after this long without a failed publish call.
const FAILURE_TTL: Duration = Duration::from_secs(30);

/// At most this many subjects are remembered as healthy.
const MAX_HEALTHY: usize = 1_024;

/// Identifies a [family](self).
///
/// Subjects are compared by two properties. For `orders.17.paid`:
///
/// - The *prefix* is the first segment, `orders`.
/// - The *pattern* is the subject without its ids, `orders.paid`.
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
    /// The error text to store on postponed messages. `None` until the family [counts as failing](FAILURE_THRESHOLD).
    reason: Option<Arc<str>>,
}

#[derive(Default)]
pub(super) struct Families {
    failures: HashMap<FamilyKey, Failures>,
    /// Subjects that were published successfully while other subjects were failing. We keep publishing a subject in
    /// this set even if similar subjects fail, until it fails itself.
    healthy: HashSet<String>,
}

impl Families {
    /// If so many subjects similar to `subject` have failed that its messages should be postponed too, returns the
    /// error text to store on those messages.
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

/// Returns the three [families](self) that `subject` belongs to. Each comes with the name under which that family
/// counts the subject's failure. For `orders.17.paid`:
///
/// | family | counted as |
/// | --- | --- |
/// | starts with `orders`, and is `orders.paid` without ids | `orders.17.paid` |
/// | starts with `orders` | `orders.paid` |
/// | is `orders.paid` without ids | `orders` |
///
/// A family fails once it has counted enough distinct names. Failures of `orders.1.paid`, `orders.2.paid` and so on add
/// only one name to the `orders` family, so they do not block `orders.1.shipped`.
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
