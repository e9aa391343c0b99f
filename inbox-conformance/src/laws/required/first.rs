//! Tests that the first claim of a message is `New`, and that once it commits, every later claim is `Duplicate` with
//! the same timestamp.

use std::time::Duration;

use inbox_core::to_ticks;

use crate::context::{Because, Check, Context, Problem, expect};

const MICROSECOND: Duration = Duration::from_micros(1);

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("first").await?;
    let other = cx.consumer("first").await?;
    for consumer in one.with_both_methods() {
        let id = cx.new_id();
        cx.case(
            format!("message {id}, claimed and committed"),
            "`commit` returns Ok but stores nothing, or other connections cannot see the record",
        );
        let found = consumer.find(id).await?;
        expect(found.is_none(), "no record before the first claim", "a record")
            .because("the fixtures share a table, but each fixture must create its own empty namespace")?;
        let mut tx = consumer.begin().await?;
        consumer.claim_new(&mut tx, id).await?;
        consumer.commit(tx).await?;

        let here = consumer.expect_duplicate(id).await?.at;
        let there = other.expect_duplicate(id).await?.at;
        cx.step("looked up the record");
        let Some(record) = other.find(id).await? else {
            return Err(Problem::new("a record", "none"));
        };
        let times = [here, there, record.processed_at];
        expect(
            here.is_some() && times == [here; 3],
            "one timestamp in both Duplicate results and in the record",
            format!(
                "{:?} microseconds since 1970",
                times.map(|time| Some(to_ticks(time?, MICROSECOND)))
            ),
        )
        .because("a duplicate claim overwrites the record (an upsert), or the store does not save the timestamp")?;
        expect(record.key == consumer.key(id), consumer.key(id).to_string(), record.key)?;
    }
    Ok(())
}
