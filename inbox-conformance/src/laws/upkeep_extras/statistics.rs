//! Tests that the store lists all consumer groups and counts their records correctly.

use std::time::Duration;

use inbox_core::{ConsumerGroup, ErrorKind, RecordCounts};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, control_group, expect};
use crate::pending::LONG;

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("statistics").await?;
    cx.needs_method(consumer.store.groups().await)?;
    cx.needs_method(consumer.store.count_records(&consumer.group).await)?;
    let other = consumer.of_group("Statistics");
    cx.case(
        "a group with records, a group with only a leased message, and a group with both",
        "`groups` omits a group without records, or does not sort the groups",
    );
    let old = cx.new_ids(7);
    consumer.process_all(&old).await?;
    other.process_all(&cx.new_ids(2)).await?;
    let mut expected = vec!["Statistics", "statistics"];
    if consumer.store.pending().is_some() {
        consumer.of_group("leased").lease(cx.new_id(), LONG).await?;
        other.lease(cx.new_id(), LONG).await?;
        expected.insert(1, "leased");
    }
    cx.step("listed the groups");
    let groups = cx.retry(|| consumer.store.groups()).await?;
    let groups: Vec<&str> = groups
        .iter()
        .map(ConsumerGroup::as_str)
        .filter(|name| *name != control_group::GROUP)
        .collect();
    let is_in_order = groups.is_sorted() || groups.is_sorted_by_key(|name| name.to_lowercase());
    let is_complete = groups.len() == expected.len() && expected.iter().all(|name| groups.contains(name));
    expect(
        is_in_order && is_complete,
        format!("{expected:?}"),
        format!("{groups:?}"),
    )?;

    cx.case(
        "7 records in one group, and later 3 more",
        "`count_records` includes records of other groups, or computes their ages incorrectly",
    );
    let counts = count(&consumer, &[7]).await?;
    let mut oldest = None;
    for id in old {
        let at = consumer.find(id).await?.and_then(|record| record.processed_at);
        oldest = [oldest, at].into_iter().flatten().min();
    }
    expect(
        counts.oldest == oldest,
        format!("the timestamp of the oldest record, {oldest:?}"),
        format!("{:?}", counts.oldest),
    )?;
    count(&consumer.of_group("none"), &[0]).await?;

    cx.step("advanced the database's clock by 90 seconds");
    match consumer.store.fixture.advance_clock(Duration::from_secs(90)).await {
        // The fixture cannot advance the clock.
        Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(()),
        advanced => advanced?,
    }
    consumer.process_all(&cx.new_ids(3)).await?;
    count(&consumer, &[3, 7]).await.map(drop)
}

/// Counts the group's records and checks the total and the per-minute counts. `per_minute` has the expected counts for
/// the most recent minutes, newest first.
async fn count(consumer: &Consumer, per_minute: &[u64]) -> Check<RecordCounts> {
    let cx = &consumer.cx;
    let group = &consumer.group;
    cx.step(format!("counted the records of group {group}"));
    let counts = cx.retry(|| consumer.store.count_records(group)).await?;
    let mut expected = [0; 60];
    expected[..per_minute.len()].copy_from_slice(per_minute);
    let total = expected.iter().sum::<u64>();
    expect(counts.total == total, format!("{total} records"), counts.total)?;
    expect(
        counts.per_minute == expected,
        format!("the counts per minute {expected:?}"),
        format!("{:?}", counts.per_minute),
    )?;
    expect(!counts.is_estimate, "exact counts", "estimates")
        .because("`count_records` returns an estimate for a small number of records")?;
    Ok(counts)
}
