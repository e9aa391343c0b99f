//! Repeats what the SDK does not: a request without an answer, and the failed entries of a batch.

use std::time::Duration;

use futures_util::future::select;
use tokio::time::{sleep, timeout};

use crate::error::{Cause, Failure};

/// The silence after which a request is sent again. It is shorter than the five seconds after which the consumer takes
/// silence for an outage.
const RESEND_AFTER: Duration = Duration::from_secs(3);

/// The pauses before the further tries of an entry.
const PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(400)];

/// One result per entry of a batch, unless its request has failed as a whole.
pub(crate) type BatchResult = Result<Vec<Result<(), Failure>>, Failure>;

/// Sends a second request if the first seems lost. That one goes on, because it may only be slow. So both can take
/// effect.
///
/// Returns the first answer that has worked, or else the first answer.
pub(crate) async fn if_silent<F: Future>(
    request: impl Fn() -> F,
    has_worked: impl Fn(&F::Output) -> bool,
) -> F::Output {
    let mut first = Box::pin(request());
    if let Ok(answer) = timeout(RESEND_AFTER, &mut first).await {
        return answer;
    }
    let (earlier, other) = select(first, Box::pin(request())).await.factor_first();
    if has_worked(&earlier) {
        return earlier;
    }
    let later = other.await;
    if has_worked(&later) { later } else { earlier }
}

/// Combines [`if_silent`] and [`failed_entries`].
pub(crate) async fn batch<T: Clone, F: Future<Output = BatchResult>>(
    entries: &[T],
    send: impl Fn(Vec<T>) -> F,
) -> BatchResult {
    let has_worked = |answer: &BatchResult| answer.as_ref().is_ok_and(|results| results.iter().all(Result::is_ok));
    let send = &send;
    failed_entries(entries, |entries: Vec<T>| {
        if_silent(move || send(entries.clone()), has_worked)
    })
    .await
}

/// Sends a batch, and then again those entries whose failure may pass.
pub(crate) async fn failed_entries<T: Clone, F: Future<Output = BatchResult>>(
    entries: &[T],
    send: impl Fn(Vec<T>) -> F,
) -> BatchResult {
    let mut results = send(entries.to_vec()).await?;
    for pause in PAUSES {
        let failed: Vec<_> = (0..results.len())
            .filter(|position| may_pass(&results[*position]))
            .collect();
        if failed.is_empty() {
            break;
        }
        sleep(pause).await;
        let again = failed.iter().map(|position| entries[*position].clone()).collect();
        // If this request fails as a whole, its entries keep their earlier failures.
        let answers = send(again).await.unwrap_or_default();
        for (position, result) in failed.into_iter().zip(answers) {
            results[position] = result;
        }
    }
    Ok(results)
}

const fn may_pass(result: &Result<(), Failure>) -> bool {
    matches!(result, Err(failure) if matches!(failure.cause, Cause::Throttled | Cause::Other))
}
