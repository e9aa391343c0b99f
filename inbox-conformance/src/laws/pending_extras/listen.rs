//! Tests that a listener is notified when another process enqueues a message.
//!
//! A store may drop notifications, so the test keeps enqueuing messages until one notification arrives.

use tokio::sync::Notify;
use tokio::time::timeout;

use crate::Law;
use crate::consumer::Consumer;
use crate::context::{Check, Context, recommend};
use crate::laws::pending::enqueue::enqueue;
use crate::pending::LONG;

const EXPECTED: &str = "a call of `wake` when listening starts, and another after a commit by another process";

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("listen").await?;
    let other = cx.consumer("listen").await?;
    cx.case(
        "one consumer that listens for notifications, and another that enqueues",
        "`listen` is not implemented or not forwarded, or an enqueue sends no notification",
    );
    let store = one.pending()?;
    let calls = Notify::new();
    let wake = || calls.notify_one();
    cx.step("called `listen`");
    tokio::select! {
        ended = cx.retry(|| store.listen(&one.group, &wake)) => {
            ended?;
            recommend(false, EXPECTED, "a store that cannot listen")
        }
        woken = timeout(cx.recommendation_timeout(Law::Listen), enqueue_until_woken(&one, &other, &calls)) => {
            woken.unwrap_or_else(|_| recommend(false, EXPECTED, "no call before the timeout"))
        }
    }
}

async fn enqueue_until_woken(listener: &Consumer, sender: &Consumer, calls: &Notify) -> Check {
    let cx = &listener.cx;
    calls.notified().await;
    cx.step("got the first `wake` call; another consumer enqueued messages until the second call");
    loop {
        // Drain the queue first, because a store may notify only idle consumers, whose last dequeue found nothing.
        while !listener.take(10, LONG).await?.is_empty() {}
        enqueue(sender, &sender.messages(&[None])[0]).await?;
        if timeout(5 * cx.head_start(), calls.notified()).await.is_ok() {
            return Ok(());
        }
    }
}
