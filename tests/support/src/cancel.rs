//! Cancels a future at a chosen await point.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

/// Lets `future` return `Pending` `waits` times, and drops it the next time that it does. Returns the future's output
/// if it completes first.
pub async fn cancel_at<F: Future>(mut waits: usize, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending if waits == 0 => Poll::Ready(None),
        Poll::Pending => {
            waits -= 1;
            Poll::Pending
        }
    })
    .await
}
