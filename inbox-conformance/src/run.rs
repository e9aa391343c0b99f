//! Runs the laws (conformance tests) and builds their report.

use std::future::Future;
use std::time::{Duration, Instant};

use crate::context::{Check, Context, Problem};
use crate::erased::{AnyFixture, erase};
use crate::laws::required::handover::MAX_HOLD;
use crate::report::LawReport;
use crate::{Failure, Fixture, Law, Options, Outcome, Report, Timing, applicability, diagnosis, laws, timing};

/// The timeout for diagnosing the root cause of a failure.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs all laws (conformance tests) with [`Options::from_environment`]. If none fails, also measures per-message
/// latency.
///
/// Calls `fixture` before each law and before the measurement, to get a new, empty namespace in the database.
///
/// If the store panics or hangs, the law fails. On a runtime with at least two threads, the suite also detects a store
/// that blocks its thread.
///
/// # Panics
///
/// Panics if `fixture` panics, or if called outside a tokio runtime with the time driver enabled. The
/// [`Network`](Law::Network) law also needs the I/O driver.
pub async fn run<F: Fixture>(fixture: impl AsyncFn() -> F) -> Report {
    run_with(&Options::from_environment(), fixture).await
}

/// Like [`run`], with these options.
///
/// # Panics
///
/// Panics in the same cases as [`run`].
pub async fn run_with<F: Fixture>(options: &Options, fixture: impl AsyncFn() -> F) -> Report {
    report(options, fixture, erase).await
}

pub(crate) async fn report<F>(
    options: &Options,
    fixture: impl AsyncFn() -> F,
    erase: fn(F) -> Box<dyn AnyFixture>,
) -> Report {
    let (mut laws, mut largest_batch) = (Vec::new(), None);
    for &law in Law::ALL.iter().filter(|law| options.includes(**law)) {
        let start = Instant::now();
        let cx = Context::new(erase(fixture().await), options.heavy);
        laws.push(report_on(law, options, &cx, start).await);
        largest_batch = largest_batch.or(cx.largest_batch());
    }
    let mut report = Report {
        laws,
        largest_batch,
        timings: Ok(Vec::new()),
    };
    if let Some(backlogs) = options.measured_backlogs() {
        report.timings = if report.failures().next().is_none() {
            measure(backlogs, options, erase(fixture().await)).await
        } else {
            Err("a test failed".into())
        };
    }
    report
}

/// Runs one law (conformance test). Calls `fixture` to get a new, empty namespace in the database for it.
///
/// # Panics
///
/// Panics in the same cases as [`run`].
pub async fn run_law<F: Fixture>(law: Law, options: &Options, fixture: impl AsyncFn() -> F) -> Outcome {
    run_on(law, options, &Context::new(erase(fixture().await), options.heavy)).await
}

async fn measure(
    (small, large): (usize, usize),
    options: &Options,
    fixture: Box<dyn AnyFixture>,
) -> Result<Vec<Timing>, String> {
    let cx = Context::new(fixture, options.heavy).without_control_group();
    let measured = run_with_timeout(options.time_limit, &cx, |cx| async move {
        timing::measure(&cx, small, large).await
    });
    measured.await.map_err(|problem| {
        format!(
            "the run with backlogs of {small} and {large} ended early (see `Options::backlogs`): {}",
            problem.got
        )
    })
}

/// Runs `work` with a timeout. It gets its own task, so that the timeout fires even if the store blocks the thread.
async fn run_with_timeout<T: Send + 'static, W>(
    time_limit: Duration,
    cx: &Context,
    work: impl FnOnce(Context) -> W,
) -> Check<T>
where
    W: Future<Output = Check<T>> + Send + 'static,
{
    let mut task = tokio::spawn(work(cx.clone()));
    match tokio::time::timeout(time_limit, &mut task).await {
        Ok(Ok(checked)) => checked,
        Ok(Err(error)) => Err(Problem::new("no panic", error)
            .in_any_store_because("the store or the fixture panicked; the panic message says why")),
        Err(_elapsed) => {
            task.abort();
            let _ = tokio::time::timeout(Duration::from_secs(1), task).await;
            let mut got = format!("a timeout after {time_limit:?}");
            if let Some(reason) = cx.log().last_retry.take() {
                got = format!("{got}; the last result before it was {reason}");
            }
            Err(Problem::new("the last step to finish", got).in_any_store_because(
                "not known; a test usually hangs because a lock is never released, a call blocks its thread, or the \
                 store keeps returning InFlight or a retryable error",
            ))
        }
    }
}

pub(crate) async fn report_on(law: Law, options: &Options, cx: &Context, start: Instant) -> LawReport {
    let outcome = run_on(law, options, cx).await;
    // A failure matters more than the checks that could not run.
    let gaps = match outcome {
        Outcome::Failed(_) => Vec::new(),
        _ => cx.gaps().clone(),
    };
    let took = start.elapsed();
    LawReport {
        law,
        outcome,
        took,
        gaps,
    }
}

async fn run_on(law: Law, options: &Options, cx: &Context) -> Outcome {
    let factor = match law {
        Law::Model | Law::Tokens | Law::Durations | Law::Backlogs | Law::Network => 10,
        Law::BadInput | Law::Timers | Law::Races | Law::RandomTakes | Law::Limits | Law::Sizes => 4,
        _ => 1,
    };
    let hold = if law == Law::Handover { MAX_HOLD } else { Duration::ZERO };
    let time_limit = options.time_limit.saturating_mul(factor).saturating_add(hold);
    let checked = run_with_timeout(time_limit, cx, |cx| async move {
        match applicability::skip_reason(law, &cx) {
            Some(reason) => Ok(Outcome::DoesNotApply(reason)),
            None => laws::check(law, &cx).await.map(|()| Outcome::Passed),
        }
    });
    let problem = match checked.await {
        Ok(outcome) => return outcome,
        Err(Problem { lack: Some(reason), .. }) if !applicability::is_promised(law, cx) => {
            return Outcome::DoesNotApply(reason);
        }
        Err(problem) => problem,
    };
    let log = std::mem::take(&mut *cx.log());
    let diagnosis = run_with_timeout(options.time_limit.min(DIAGNOSIS_TIMEOUT), cx, |cx| async move {
        Ok(diagnosis::root_cause(law, &cx).await)
    });
    // Most tests come with a hint that blames the store's implementation of the inbox traits. For a `KeyValue`
    // database, our own adapter implements those traits, so such a hint would not help the database's author. Show that
    // author only the hints that concern the database itself.
    let is_about_database = problem.is_general
        || matches!(
            law,
            Law::KeyValue | Law::Time | Law::Network | Law::Setup | Law::Sizes | Law::FailedStatement | Law::EarlyEnd
        );
    let likely_cause = match diagnosis.await {
        Ok(Some(root_cause)) => root_cause,
        _ if cx.fixture().is_key_value() && !is_about_database => {
            "not known; check the database against the rules in the documentation of `KeyValue`".into()
        }
        _ => problem.likely_cause.unwrap_or(log.likely_cause),
    };
    Outcome::Failed(Failure {
        law,
        case: log.case,
        steps: log.steps,
        expected: problem.expected,
        got: problem.got,
        likely_cause,
    })
}

/// Runs a future to completion on a new runtime with two worker threads.
pub(crate) fn block_on<T>(law: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap_or_else(|error| panic!("could not start a tokio runtime for the law: {error}"));
    let outcome = runtime.block_on(law);
    // Shut down with a timeout, because a hung store may still be blocking a thread.
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome
}
