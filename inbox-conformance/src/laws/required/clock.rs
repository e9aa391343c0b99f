//! Tests that a record's timestamp is the time of its claim on the store's clock, and that purges use that clock too.

use std::time::{Duration, SystemTime};

use inbox_core::{MessageId, Purge};

use crate::consumer::Consumer;
use crate::context::{Check, Context, Problem, expect};

const HOUR: Duration = Duration::from_secs(60 * 60);

pub(crate) async fn law(cx: &Context) -> Check {
    let before = cx.new_id();
    let during = cx.new_id();
    let after = cx.new_id();
    cx.case(
        "messages claimed before and after the database's clock advances by 2 hours",
        "a record's time, or the cutoff of a purge, comes from the consumer's clock; or the time is that of the commit",
    );
    let consumer = cx.consumer("clock").await?;
    consumer.process_all(&[before]).await?;
    let first = hours_ahead(&consumer, before).await?;
    let mut tx = consumer.begin().await?;
    consumer.claim_new(&mut tx, during).await?;
    cx.step("advanced the database's clock by 2 hours");
    consumer.store.fixture.advance_clock(2 * HOUR).await?;
    consumer.commit(tx).await?;
    consumer.process_all(&[after]).await?;
    // The database's clock may differ from ours, so measure each record relative to the first one. The test in
    // `time.rs` checks that the two clocks agree.
    for (id, hours) in [(during, 0.0), (after, 2.0)] {
        let advanced = hours_ahead(&consumer, id).await? - first;
        expect(
            (advanced - hours).abs() < 0.5,
            format!("message {id} was claimed {hours} h after the first one, by the database's clock"),
            format!("{advanced:.1} h"),
        )?;
    }

    cx.step("purged records that are older than an hour");
    let mut purge = Purge::older_than(HOUR);
    while consumer.purge_step(&mut purge).await?.more && purge.cursor.is_some() {}
    for (id, kept) in [(before, false), (during, false), (after, true)] {
        let found = consumer.find(id).await?.is_some();
        expect(found == kept, format!("the record of message {id} kept: {kept}"), found)?;
    }
    Ok(())
}

/// Returns how many hours a record's time is ahead of this process's clock.
async fn hours_ahead(consumer: &Consumer, id: MessageId) -> Check<f64> {
    let record = consumer.find(id).await?;
    let Some(at) = record.and_then(|record| record.processed_at) else {
        return Err(Problem::new("a record with a time", "none"));
    };
    let seconds = match at.duration_since(SystemTime::now()) {
        Ok(ahead) => ahead.as_secs_f64(),
        Err(behind) => -behind.duration().as_secs_f64(),
    };
    Ok(seconds / HOUR.as_secs_f64())
}
