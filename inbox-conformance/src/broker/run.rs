//! Runs the broker laws (conformance tests).

use std::sync::Arc;
use std::time::Duration;

use super::context::{Context, Stop};
use super::fixture::Fixture;
use super::law::Law;
use super::laws;
use super::outcome::{Failure, Outcome};

const LAW_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs one conformance test against the broker that `fixture` connects to. Pass a new fixture for each test. The test
/// fails if the broker panics or the run takes more than five minutes.
///
/// # Panics
///
/// Panics if called outside a tokio runtime with time enabled.
pub async fn run_law(law: Law, fixture: impl Fixture) -> Outcome {
    if let Some(reason) = fixture.cannot(law) {
        return Outcome::DoesNotApply(reason);
    }
    let cx = Arc::new(Context::new(fixture));
    // Run the test in its own task, so that the timeout fires even if the broker blocks the thread.
    let mut task = tokio::spawn({
        let cx = Arc::clone(&cx);
        async move { laws::check(law, &cx).await }
    });
    let got = match tokio::time::timeout(LAW_TIMEOUT, &mut task).await {
        Ok(Ok(Ok(()))) => return Outcome::Passed,
        Ok(Ok(Err(Stop::DoesNotApply(reason)))) => return Outcome::DoesNotApply(reason),
        Ok(Ok(Err(Stop::Broken(got)))) => got,
        Ok(Err(panic)) => panic.to_string(),
        Err(_elapsed) => {
            task.abort();
            format!("the last step did not finish within {LAW_TIMEOUT:?}")
        }
    };
    let log = std::mem::take(&mut *cx.log());
    Outcome::Failed(Failure {
        law,
        steps: log.steps,
        got,
        likely_cause: log.likely_cause.into(),
    })
}

/// Runs one conformance test on its own runtime, as the body of a `#[test]` function.
///
/// # Panics
///
/// Panics if the test fails.
#[doc(hidden)]
pub fn test_law<F: Fixture>(law: Law, fixture: impl AsyncFn() -> F) {
    match crate::run::block_on(async { run_law(law, fixture().await).await }) {
        Outcome::Passed => {}
        Outcome::DoesNotApply(reason) => println!("law `{law}` does not apply: {reason}"),
        Outcome::Failed(failure) => panic!("{failure}"),
    }
}
