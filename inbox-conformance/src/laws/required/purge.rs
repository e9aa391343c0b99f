//! A purge deletes all records that are old enough and no others, in steps of limited size.

use std::num::NonZeroU32;
use std::time::Duration;

use inbox_core::{ErrorKind, Purge};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, expect};
use crate::gap::Hook;

const HOUR: Duration = Duration::from_secs(60 * 60);

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("purge").await?;
    forget(cx, &consumer.of_group("forget")).await?;

    // Purging the `purge` group must not delete the records of groups with similar names.
    let groups = ["purge", "Purge", "purge2", "purg%", "purg_"].map(|name| consumer.of_group(name));
    let old = cx.new_ids(7);
    cx.case(
        "old and recent records in several groups with similar names",
        "`purge` ignores the age or the group, or uses the group as a pattern",
    );
    for group in &groups {
        group.process_all(&old).await?;
    }
    let removed = purge(&consumer, Purge::older_than(HOUR)).await?;
    expect(
        removed == 0,
        "0 deleted records, because all records are recent",
        removed,
    )?;

    let (age, fresh) = match consumer.store.fixture.advance_clock(2 * HOUR).await {
        Ok(()) => (HOUR, cx.new_ids(5)),
        // This database's clock cannot jump ahead by hours. Instead, wait two seconds, and purge records older than one
        // second. Add no fresh records in this case, because they could soon be older than one second too.
        Err(error) if error.kind() == ErrorKind::Unsupported => {
            cx.note_gap(
                Hook::AdvanceClock,
                "a purge deletes recent records along with old ones, so effects are repeated",
            );
            consumer.store.fixture.advance_clock(Duration::from_secs(2)).await?;
            (Duration::from_secs(1), Vec::new())
        }
        Err(error) => return Err(error.into()),
    };
    cx.step("advanced the database's clock");
    consumer.process_all(&fresh).await?;

    match consumer.store.count_old(&consumer.group, age).await {
        Err(error) if error.kind() == ErrorKind::Unsupported => {}
        old => expect(old? == 7, "`count_old` to return 7", "a different number")?,
    }
    let steps_of_two = Purge::older_than(age).in_steps_of(NonZeroU32::MIN.saturating_add(1));
    let removed = purge(&consumer, steps_of_two.of_group(consumer.group.clone())).await?;
    expect(removed == 7, "the group's 7 old records to be deleted", removed)?;
    consumer.expect_records(&old, 0).await?;
    consumer.expect_records(&fresh, fresh.len()).await?;
    for group in &groups[1..] {
        group.expect_records(&old, 7).await?;
    }
    let removed = purge(&consumer, Purge::older_than(age).of_group(groups[3].group.clone())).await?;
    expect(removed == 7, "the group's 7 old records to be deleted", removed)?;

    purge(&consumer, Purge::older_than(age)).await?;
    for group in &groups {
        group.expect_records(&old, 0).await?;
    }
    consumer.expect_records(&fresh, fresh.len()).await?;
    consumer.process_all(&old[..1]).await
}

async fn forget(cx: &Context, consumer: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, processed and then deleted with `forget`"),
        "`forget` does not delete the record, or misreports whether a record existed",
    );
    let other_group = consumer.of_group("not forgotten");
    other_group.process_all(&[id]).await?;
    consumer.process_all(&[id]).await?;
    consumer.forget(id, true).await?;
    other_group
        .expect_records(&[id], 1)
        .await
        .because("`forget` ignores the group, so other groups process the message again")?;
    consumer.forget(id, false).await?;
    let claim = consumer.process(id).await?;
    expect(claim.is_new(), "New", "Duplicate")
}

/// Runs all steps of a purge, and returns the number of deleted records.
async fn purge(consumer: &Consumer, mut purge: Purge) -> Check<u64> {
    let cx = &consumer.cx;
    let group = purge.group.as_ref().map_or("all groups", |group| group.as_str());
    cx.step(format!(
        "purged records of {group} that are older than {:?}",
        purge.older_than
    ));
    let mut removed = 0;
    loop {
        let start = purge.cursor;
        let step = consumer.purge_step(&mut purge).await?;
        removed += step.removed;
        expect(
            step.removed <= purge.step.get().into(),
            format!("at most {} deleted records per step", purge.step),
            step.removed,
        )
        .because("`purge` ignores `Purge::step`, so it locks many records for a long time")?;
        if !step.more {
            return Ok(removed);
        }
        expect(
            step.removed > 0 || (step.cursor.is_some() && step.cursor != start),
            "`more` to be false after a step that deleted nothing and did not move the cursor",
            "`more` is true",
        )?;
    }
}
