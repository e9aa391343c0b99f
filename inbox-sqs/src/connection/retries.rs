//! Repeats what the SDK does not: a request without an answer, and the failed entries of a batch.

use std::time::Duration;

use futures_util::future::select;
use tokio::time::{sleep, timeout};

use crate::error::{Cause, Failure};

/// The silence after which a request is sent again. It is shorter than the five seconds after which the consumer takes
/// silence for an outage.
const RESEND_AFTER: Duration = Duration::from_secs(3);

/// The pauses before the further tries of an entry.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(400)];

/// One result per entry of a batch, unless its request has failed as a whole.
pub(crate) type BatchResult = Result<Vec<Result<(), Failure>>, Failure>;

/// Sends a second request if the first seems lost. That one goes on, because it may only be slow. So both can take
/// effect.
///
/// Returns the first answer that has worked, or else the first answer.
pub(crate) async fn hedged<F: Future>(
    request: impl Fn() -> F,
    has_succeeded: impl Fn(&F::Output) -> bool,
) -> F::Output {
    let mut first = Box::pin(request());
    if let Ok(response) = timeout(RESEND_AFTER, &mut first).await {
        return response;
    }
    let (earlier, other) = select(first, Box::pin(request())).await.factor_first();
    if has_succeeded(&earlier) {
        return earlier;
    }
    let later = other.await;
    if has_succeeded(&later) { later } else { earlier }
}

/// Combines [`hedged`] and [`retry_failed_entries`].
pub(crate) async fn batch<T: Clone, F: Future<Output = BatchResult>>(
    entries: &[T],
    send: impl Fn(Vec<T>) -> F,
) -> BatchResult {
    let has_succeeded =
        |response: &BatchResult| response.as_ref().is_ok_and(|results| results.iter().all(Result::is_ok));
    let send = &send;
    retry_failed_entries(entries, |entries: Vec<T>| {
        hedged(move || send(entries.clone()), has_succeeded)
    })
    .await
}

/// Sends a batch, and then again those entries whose failure may pass.
pub(crate) async fn retry_failed_entries<T: Clone, F: Future<Output = BatchResult>>(
    entries: &[T],
    send: impl Fn(Vec<T>) -> F,
) -> BatchResult {
    let mut results = send(entries.to_vec()).await?;
    for delay in RETRY_DELAYS {
        let failed: Vec<_> = (0..results.len())
            .filter(|position| is_transient(&results[*position]))
            .collect();
        if failed.is_empty() {
            break;
        }
        sleep(delay).await;
        let again = failed.iter().map(|position| entries[*position].clone()).collect();
        // If this request fails as a whole, its entries keep their earlier failures.
        let retried = send(again).await.unwrap_or_default();
        for (position, result) in failed.into_iter().zip(retried) {
            results[position] = result;
        }
    }
    Ok(results)
}

const fn is_transient(result: &Result<(), Failure>) -> bool {
    matches!(result, Err(failure) if matches!(failure.cause, Cause::Throttled | Cause::Other))
}
