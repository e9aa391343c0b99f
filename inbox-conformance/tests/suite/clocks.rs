//! The law `time` and `Inbox::check` find the same wrong clocks.

use std::time::Duration;

use inbox_conformance::{Law, Options, Outcome, run_law};
use inbox_core::{Health, Inbox, MemoryInbox, Result, Severity};
use inbox_key_value::KeyValueInbox;

use crate::database::{Database, Kind, fixture};
use crate::says_why;

async fn law(kind: Kind) -> Outcome {
    run_law(Law::Time, &Options::new(), async || fixture(kind)).await
}

async fn check(kind: Kind) -> Result<Health> {
    let inbox = Inbox::new(KeyValueInbox::new(Database::new(kind)), "billing")?;
    inbox.setup().await?;
    inbox.check().await
}

#[tokio::test]
async fn local_time_is_a_fault() -> Result<()> {
    for (seconds, words) in [(3_600, "60 min ahead of"), (-3_600, "60 min behind")] {
        let outcome = law(Kind::ClockAhead(seconds)).await;
        assert!(says_why(&outcome, "local time"), "{outcome:?}");
        let health = check(Kind::ClockAhead(seconds)).await?;
        assert!(!health.is_healthy() && health.to_string().contains(words), "{health}");
    }
    Ok(())
}

#[tokio::test]
async fn small_difference_is_no_fault() -> Result<()> {
    for (seconds, expected) in [(-5, None), (180, Some(Severity::Warning))] {
        assert_eq!(law(Kind::ClockAhead(seconds)).await, Outcome::Passed);
        let health = check(Kind::ClockAhead(seconds)).await?;
        assert_eq!(
            health.findings().first().map(|finding| finding.severity),
            expected,
            "{health}"
        );
    }
    Ok(())
}

/// A slow call leaves no evidence, so on a busy machine this can take several tries.
#[tokio::test]
async fn wrong_speed_is_found() -> Result<()> {
    for kind in [Kind::ClockPercent(0), Kind::ClockPercent(50), Kind::ClockPercent(200)] {
        let mut tries = 0..20;
        while !says_why(&law(kind).await, "wrong speed") {
            assert!(tries.next().is_some(), "the law misses {kind:?}");
        }
        let mut tries = 0..200;
        while !check(kind).await?.to_string().contains("a different speed") {
            assert!(tries.next().is_some(), "the check misses {kind:?}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn clock_that_a_test_has_advanced_is_healthy() -> Result<()> {
    let inbox = Inbox::new(MemoryInbox::new(), "billing")?;
    let before = inbox.check().await?;
    inbox.store().advance_clock(Duration::from_secs(86_400));
    assert_eq!(inbox.check().await?, before);
    Ok(())
}
