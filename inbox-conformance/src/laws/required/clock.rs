//! Tests that a record's timestamp is the time of its claim on the store's clock, and that purges use that clock too.

use std::time::{Duration, SystemTime};

use inbox_core::{ErrorKind, MessageId, Purge};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Problem, expect};
use crate::gap::Hook;

const HOUR: Duration = Duration::from_secs(60 * 60);

const RISK: &str = "a consumer with a wrong clock purges records too early, so effects are repeated";

const SHIFTED_TIMES: &str = "`Fixture::advance_clock` shifts the stored times instead of moving the database's clock, \
                             so this is not a bug in the store. Move the clock, or return a reason for `Law::Clock` \
                             from `Fixture::cannot`";

pub(crate) async fn law(cx: &Context) -> Check {
    let before = cx.new_id();
    let during = cx.new_id();
    let after = cx.new_id();
    cx.case(
        "messages claimed before and after the database's clock advances by 2 hours",
        "a record's timestamp or a purge's cutoff comes from the consumer's clock, or the timestamp is taken at \
         commit instead of at the claim. Also check that `Fixture::advance_clock` moves the clock that the store \
         reads",
    );
    let consumer = cx.consumer("clock").await?;
    consumer.process_all(&[before]).await?;
    let first = hours_ahead(&consumer, before).await?;
    let mut tx = consumer.begin().await?;
    consumer.claim_new(&mut tx, during).await?;
    cx.step("advanced the database's clock by 2 hours");
    match consumer.store.fixture.advance_clock(2 * HOUR).await {
        Err(error) if error.kind() == ErrorKind::Unsupported => {
            consumer.rollback(tx).await?;
            return Err(cx.cannot_verify(Hook::AdvanceClock, RISK));
        }
        advanced => advanced?,
    }
    consumer.commit(tx).await?;
    let shift = first - hours_ahead(&consumer, before).await?;
    expect(
        shift < 1.5,
        format!("the record of message {before} to keep its timestamp"),
        format!("a timestamp that is {shift:.1} h earlier"),
    )
    .because(SHIFTED_TIMES)?;
    consumer.process_all(&[after]).await?;
    // The database's clock may differ from ours, so measure each record relative to the first one. The test in
    // `time.rs` checks that the two clocks agree.
    for (id, hours) in [(during, 0.0), (after, 2.0)] {
        let advanced = hours_ahead(&consumer, id).await? - first;
        expect(
            (advanced - hours).abs() < 0.5,
            format!("the record of message {id} to be {hours} h newer than the first record"),
            format!("a difference of {advanced:.1} h"),
        )?;
    }

    cx.step("purged records that are older than an hour");
    let mut purge = Purge::older_than(HOUR);
    while consumer.purge_step(&mut purge).await?.more && purge.cursor.is_some() {}
    for (id, kept) in [(before, false), (during, false), (after, true)] {
        let found = consumer.find(id).await?.is_some();
        let describe = |exists| format!("{} record of message {id}", if exists { "the" } else { "no" });
        expect(found == kept, describe(kept), describe(found))?;
    }
    Ok(())
}

/// Returns how many hours a record's time is ahead of this process's clock.
async fn hours_ahead(consumer: &Consumer, id: MessageId) -> Check<f64> {
    let record = consumer.find(id).await?;
    let Some(at) = record.and_then(|record| record.processed_at) else {
        return Err(Problem::new("a record with a timestamp", "none"));
    };
    let seconds = match at.duration_since(SystemTime::now()) {
        Ok(ahead) => ahead.as_secs_f64(),
        Err(behind) => -behind.duration().as_secs_f64(),
    };
    Ok(seconds / HOUR.as_secs_f64())
}
