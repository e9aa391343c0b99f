//! Each kind of mistake is found in each method that can have it, and the likely cause names that method.

use std::time::Duration;

use inbox_conformance::{Law, Options, Outcome, run_law};
use inbox_core::{Key, Pending, Result};

use crate::says_why;
use crate::store::{Mistake, Store};

/// What a method makes of its arguments.
impl Store {
    pub(crate) async fn token(&self, method: &'static str, key: &Key, token: i64) -> Result<i64> {
        if ![Mistake::TokensAreNotCompared, Mistake::IgnoresToken(method)].contains(&self.mistake) {
            return Ok(token);
        }
        let current = self.memory.find_pending(key).await?;
        Ok(current.map_or(token, |current| current.message.token))
    }

    pub(crate) fn duration(&self, method: &'static str, duration: Duration) -> Duration {
        if self.mistake == Mistake::CutsDuration(method) {
            return duration.min(Duration::from_millis(u32::MAX.into()));
        }
        duration
    }

    pub(crate) fn error<'e>(&self, method: &'static str, error: &'e str) -> &'e str {
        let cut = error
            .get(..4_096)
            .filter(|_| self.mistake == Mistake::CutsError(method));
        cut.unwrap_or(error)
    }

    pub(crate) fn batch<'b, T>(&self, method: &'static str, batch: &'b [T]) -> &'b [T] {
        let cut = batch
            .get(..1_000)
            .filter(|_| self.mistake == Mistake::CutsBatch(method));
        cut.unwrap_or(batch)
    }
}

async fn finds(law: Law, mistake: fn(&'static str) -> Mistake, methods: &[&'static str]) {
    for method in methods {
        let outcome = run_law(law, &Options::new(), async || Store::new(mistake(method))).await;
        assert!(says_why(&outcome, &format!("`{method}`")), "{method}: {outcome:?}");
    }
}

#[tokio::test]
async fn ignored_token() {
    finds(
        Law::Tokens,
        Mistake::IgnoresToken,
        &["settle_batch", "renew_batch", "update_batch", "repair"],
    )
    .await;
}

#[tokio::test]
async fn duration_of_32_bits() {
    finds(
        Law::Durations,
        Mistake::CutsDuration,
        &["park_batch", "take_batch", "acquire", "renew_batch", "update_batch"],
    )
    .await;
}

#[tokio::test]
async fn error_that_is_cut() {
    finds(Law::Sizes, Mistake::CutsError, &["update_batch"]).await;
}

#[tokio::test]
async fn batch_that_is_cut() {
    finds(
        Law::Backlogs,
        Mistake::CutsBatch,
        &["blocked_keys", "update_batch", "settle_batch"],
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn park_may_replace_a_failed_lease() {
    for law in [Law::Park, Law::Leases, Law::Races, Law::Model] {
        let outcome = run_law(law, &Options::new(), async || {
            Store::new(Mistake::ParksAfterFailedLease)
        })
        .await;
        assert_eq!(outcome, Outcome::Passed, "{law}");
    }
}
