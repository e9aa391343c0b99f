//! Runs laws.

use std::future::Future;
use std::io::Write;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::context::{Context, Problem};
use crate::erased::{AnyFixture, ErasedFixture};
use crate::report::LawReport;
use crate::{Failure, Fixture, Law, Options, Outcome, Report, laws};

/// Runs all laws with [`Options::from_environment`], each on a new fixture.
///
/// If the store panics or hangs, the law fails. On a runtime with at least two threads, this also works if the store
/// blocks a thread.
///
/// # Panics
///
/// Panics if `fixture` panics, or if called outside a tokio runtime with time enabled.
pub async fn run<F: Fixture>(fixture: impl AsyncFn() -> F) -> Report {
    run_with(&Options::from_environment(), fixture).await
}

/// Like [`run`], with these options.
///
/// # Panics
///
/// Panics in the same cases as [`run`].
pub async fn run_with<F: Fixture>(options: &Options, fixture: impl AsyncFn() -> F) -> Report {
    let mut laws = Vec::new();
    for &law in Law::ALL.iter().filter(|law| options.includes(**law)) {
        let start = Instant::now();
        let outcome = run_law(law, options, &fixture).await;
        let took = start.elapsed();
        laws.push(LawReport { law, outcome, took });
    }
    Report { laws }
}

/// Runs one law on a new fixture.
///
/// # Panics
///
/// Panics in the same cases as [`run`].
pub async fn run_law<F: Fixture>(law: Law, options: &Options, fixture: impl AsyncFn() -> F) -> Outcome {
    run_on(law, options, Box::new(ErasedFixture(Arc::new(fixture().await)))).await
}

async fn run_on(law: Law, options: &Options, fixture: Box<dyn AnyFixture>) -> Outcome {
    let cx = Context::new(fixture, options.heavy);
    // The law runs in its own task, so that the time limit also works if the store blocks the thread.
    let mut task = {
        let cx = cx.clone();
        tokio::spawn(async move {
            match laws::not_applicable(law, &cx).await {
                Some(reason) => Ok(Outcome::DoesNotApply(reason)),
                None => laws::check(law, &cx).await.map(|()| Outcome::Passed),
            }
        })
    };
    let problem = match tokio::time::timeout(options.time_limit, &mut task).await {
        Ok(Ok(Ok(outcome))) => return outcome,
        Ok(Ok(Err(problem))) if problem.is_optional && !cx.fixture().promises(law) => {
            return Outcome::DoesNotApply(format!(
                "the suite recommends {}, but got {}",
                problem.expected, problem.got
            ));
        }
        Ok(Ok(Err(problem))) => problem,
        Ok(Err(error)) => {
            Problem::new("no panic", error).because("the store or the fixture panicked; the panic message says why")
        }
        Err(_elapsed) => {
            task.abort();
            let _ = tokio::time::timeout(Duration::from_secs(1), task).await;
            let mut got = format!("it did not finish within {:?}", options.time_limit);
            if let Some(answer) = cx.log().last_retry.take() {
                got = format!("{got}; the last answer was {answer}");
            }
            Problem::new("the last step finishes", got).because(
                "a lock that is never released, a waiting claim that is never woken, a deadlock, or a call that \
                 blocks its thread",
            )
        }
    };
    let log = std::mem::take(&mut *cx.log());
    let likely_cause = problem.likely_cause.unwrap_or(log.likely_cause);
    #[allow(deprecated, reason = "older programs read these fields")]
    Outcome::Failed(Failure {
        did: log.steps.clone(),
        saw: problem.got.clone(),
        suspect: likely_cause.clone(),
        law,
        case: log.case,
        steps: log.steps,
        expected: problem.expected,
        got: problem.got,
        likely_cause,
    })
}

/// Runs one law as a test, on its own runtime.
///
/// # Panics
///
/// Panics if the law fails.
#[doc(hidden)]
pub fn test_law<F: Fixture>(law: Law, fixture: impl AsyncFn() -> F) {
    test(
        law,
        Box::pin(async {
            let fixture: Box<dyn AnyFixture> = Box::new(ErasedFixture(Arc::new(fixture().await)));
            fixture
        }),
    );
}

fn test(law: Law, fixture: Pin<Box<dyn Future<Output = Box<dyn AnyFixture>> + '_>>) {
    let outcome = block_on(async { run_on(law, &Options::from_environment(), fixture.await).await });
    match outcome {
        Outcome::Passed => {}
        Outcome::DoesNotApply(reason) => {
            let thread = std::thread::current();
            let line = format!(
                "{}: law `{law}` does not apply: {reason}\n",
                thread.name().unwrap_or("test")
            );
            // The test runner would hide what `eprintln!` prints, because the test passes.
            let _ = std::io::stderr().write_all(line.as_bytes());
        }
        Outcome::Failed(failure) => panic!("{failure}"),
    }
}

/// Runs a law on its own runtime.
pub(crate) fn block_on<T>(law: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap_or_else(|error| panic!("could not start a tokio runtime for the law: {error}"));
    let outcome = runtime.block_on(law);
    // Do not wait for threads that the law still blocks.
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome
}
