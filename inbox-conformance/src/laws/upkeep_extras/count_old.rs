//! Tests that `count_old` counts the records that a purge would delete, without deleting any.

use std::time::Duration;

use inbox_core::PendingState;

use crate::Law;
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, expect};
use crate::pending::{Change, HOUR};

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("count_old").await?;
    cx.needs_method(consumer.store.count_old(&consumer.group, HOUR).await)?;
    cx.case(
        "three records in one group, and one in another",
        "`count_old` ignores the age or the group",
    );
    let ids = cx.new_ids(3);
    consumer.process_all(&ids).await?;
    consumer.of_group("Count_old").process_all(&[cx.new_id()]).await?;
    expect_old(&consumer, HOUR, 0).await?;
    expect_old(&consumer, Duration::ZERO, 3).await?;
    let kept = consumer.expect_records(&ids, 3).await;
    kept.because("`count_old` deletes the records that it counts")?;
    if consumer.store.pending().is_none() || cx.fixture().cannot(Law::Retention).is_some() {
        return Ok(());
    }

    cx.case(
        "three records, and a dead letter that is then discarded",
        "`count_old` and `purge` treat the record of a pending message differently",
    );
    let dead = cx.new_id();
    let message = consumer.message(dead, PendingState::Dead);
    consumer.park(&[message], Duration::ZERO).await?;
    expect_old(&consumer, Duration::ZERO, 3).await?;
    let has_aged = consumer.try_advance_clock(2 * HOUR).await?;
    consumer.change(Change::Discard(dead), true).await?;
    expect_old(&consumer, HOUR, if has_aged { 3 } else { 0 }).await?;
    expect_old(&consumer, Duration::ZERO, 4).await
}

async fn expect_old(consumer: &Consumer, older_than: Duration, count: u64) -> Check {
    let cx = &consumer.cx;
    let group = &consumer.group;
    // Let the clock tick past the records' timestamps. Some stores have only millisecond resolution.
    tokio::time::sleep(Duration::from_millis(2)).await;
    cx.step(format!("counted the records that are older than {older_than:?}"));
    let counted = cx.retry(|| consumer.store.count_old(group, older_than)).await?;
    expect(counted == count, format!("{count} records"), counted)
}
