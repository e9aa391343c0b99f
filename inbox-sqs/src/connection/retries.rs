//! Retries that the SDK does not provide: sending a second copy of a request that gets no response (hedging), and
//! resending the failed entries of a batch.

use std::time::Duration;

use futures_util::future::select;
use tokio::time::{sleep, timeout};

use crate::error::{Cause, Failure};

/// How long to wait for a response before sending a second, hedged request. This must be less than the five seconds
/// after which the consumer reports an outage.
const RESEND_AFTER: Duration = Duration::from_secs(3);

/// The delay before each retry of a batch's failed entries.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(400)];

/// The outcome of a batch request: one result per entry, or a single failure if the whole request failed.
pub(crate) type BatchResult = Result<Vec<Result<(), Failure>>, Failure>;

/// Sends a request, and sends it again if there is no response within [`RESEND_AFTER`]. The first request is not
/// canceled, because it may just be slow, so both can take effect.
///
/// Returns the first successful response, or the first response if neither succeeds.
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

/// Sends a batch request, and [sends a second copy](hedged) if the response is slow. Then
/// [retries](retry_failed_entries) the entries that failed with a transient error.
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

/// Sends a batch, then retries the entries that failed with a transient error.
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
        // If the whole retry request fails, its entries keep their previous errors.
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
