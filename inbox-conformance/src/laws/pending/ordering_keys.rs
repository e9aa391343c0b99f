//! Tests that among messages with the same ordering key, a dequeue returns only the earliest. Dead letters and
//! discarded messages must not block the messages behind them.

use std::time::Duration;

use inbox_core::{MessageId, PendingMessage, PendingState};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, expect};
use crate::pending::{Change, HOUR, LONG};

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("ordering_keys").await?;
    let [first, second, third, other_key, no_key, other_group] = [(); 6].map(|()| cx.new_id());
    cx.case(
        format!("messages {first}, {second} and {third} with one ordering key, among unrelated messages"),
        "`take_batch` returns a message before an earlier one with its ordering key, or lets another key, another \
         group or a dead letter block it",
    );
    park(&consumer.of_group("ordering"), other_group, Some("order-1")).await?;
    for id in [first, second, third] {
        park(&consumer, id, Some("order-1")).await?;
    }
    park(&consumer, other_key, Some("Order-1")).await?;
    park(&consumer, no_key, None).await?;

    let leases = consumer.take_these(&[first, other_key, no_key], LONG).await?;
    consumer
        .take_these(&[], LONG)
        .await
        .because("a running message does not block later messages with its ordering key")?;
    consumer.change(Change::Fail(leases[0], Some(HOUR)), true).await?;
    consumer
        .take_these(&[], LONG)
        .await
        .because("a waiting message does not block later messages with its ordering key")?;
    expect_blocked(&consumer, &["order-1", "Order-1"]).await?;

    consumer.change(Change::Retry(first), true).await?;
    let lease = consumer.take_only(first, LONG).await?;
    consumer.change(Change::Fail(lease, None), true).await?;
    let lease = consumer
        .take_only(second, LONG)
        .await
        .because("a dead letter blocks later messages although `blocks_key` is not set")?;
    let mut tx = consumer.begin().await?;
    consumer.settle(&mut tx, lease, Some(PendingState::Running)).await?;
    consumer.commit(tx).await?;
    let lease = consumer.take_only(third, LONG).await?;
    consumer.change(Change::Fail(lease, Some(HOUR)), true).await?;
    consumer.change(Change::Discard(third), true).await?;
    consumer.change(Change::Fail(leases[1], None), true).await?;
    expect_blocked(&consumer, &[]).await
}

async fn park(consumer: &Consumer, id: MessageId, key: Option<&str>) -> Check {
    let mut message: PendingMessage = consumer.message(id, PendingState::Waiting);
    message.ordering_key = key.map(String::from);
    consumer.park(&[message], Duration::ZERO).await
}

async fn expect_blocked(consumer: &Consumer, expected: &[&str]) -> Check {
    consumer.cx.step("called `blocked_keys`");
    let keys = ["order", "order-1", "Order-1", "order-1 ", ""].map(String::from);
    let mut tx = consumer.begin().await?;
    let mut blocked = consumer
        .pending()?
        .blocked_keys(&mut tx, &consumer.group, &keys)
        .await?;
    consumer.rollback(tx).await?;
    blocked.sort_unstable_by_key(|blocked| keys.iter().position(|key| key == blocked));
    expect(blocked == expected, format!("{expected:?}"), format!("{blocked:?}"))
}
