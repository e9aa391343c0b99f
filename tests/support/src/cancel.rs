//! [`cancel_at`].

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

/// Lets `future` wait this many times, and drops it when it waits once more. Returns its output if it finishes before that.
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
