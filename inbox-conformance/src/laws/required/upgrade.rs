//! Setup keeps the records of an existing table.

use crate::context::{Check, Context, expect};

pub(crate) async fn law(cx: &Context) -> Check {
    let Some(key) = cx.fixture().make_older().await? else {
        return cx.needs(
            false,
            "`Fixture::make_older` returns `None`, so there is no older table to try",
        );
    };
    cx.case(
        format!("a table of an older version, with a record of {key}"),
        "setup creates a new table, or deletes records",
    );
    let consumer = cx.consumer(key.group().as_str()).await?;
    consumer.expect_duplicate(key.id()).await?;
    for consumer in consumer.with_both_methods() {
        consumer.expect_new(cx.new_id()).await?;
    }
    let health = consumer.store.check().await?;
    expect(health.is_healthy(), "a healthy store after setup", &health)
}
