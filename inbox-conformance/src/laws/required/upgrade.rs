//! Setup keeps the records of an existing table.

use crate::context::{Check, Context, expect};
use crate::gap::Hook;

pub(crate) async fn law(cx: &Context) -> Check {
    let Some(key) = cx.fixture().make_older().await? else {
        return Err(cx.cannot_verify(
            Hook::MakeOlder,
            "an upgrade deletes records, so redeliveries repeat their effects",
        ));
    };
    cx.case(
        format!("a table created by an older version, with a record of {key}"),
        "`setup` replaces the existing table, or deletes records",
    );
    let consumer = cx.consumer(key.group().as_str()).await?;
    consumer.expect_duplicate(key.id()).await?;
    for consumer in consumer.with_both_methods() {
        consumer.expect_new(cx.new_id()).await?;
    }
    let health = consumer.store.check().await?;
    expect(
        health.is_healthy(),
        "`check` to report a healthy store after `setup`",
        &health,
    )
}
