//! `Inbox::purge`, `Inbox::forget` and `Inbox::check`.

use std::num::NonZeroU32;
use std::time::Duration;

use inbox_core::{Error, ErrorKind, Inbox, MemoryInbox, Purge, Purged, RecordCounts, Severity};
use tokio::time::{Instant, timeout};

use crate::store::{id, ids};
use crate::traits::Minimal;

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

async fn process_all(inbox: &Inbox<MemoryInbox>) {
    for id in ids(7) {
        let outcome = inbox.process(id, async |_| Ok::<_, Error>(())).await;
        assert!(outcome.unwrap().may_acknowledge());
    }
}

#[tokio::test]
async fn a_purge_deletes_old_records_of_its_group_in_steps() {
    let billing = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    let shipping = billing.for_group("shipping").unwrap();
    process_all(&billing).await;
    process_all(&shipping).await;
    assert_eq!(billing.purge(DAY).await.unwrap(), 0);
    billing.store().advance_clock(2 * DAY);
    let mut progress = Vec::new();
    let purge = Purge::older_than(DAY).in_steps_of(NonZeroU32::new(3).unwrap());
    let deleted = billing
        .purge_with(purge, |total| progress.push((total.removed, total.more)))
        .await;
    assert_eq!(deleted.unwrap(), 7);
    assert_eq!(progress, [(3, true), (6, true), (7, false)]);
    assert!(shipping.find(id("m0")).await.unwrap().is_some());
}

#[tokio::test]
async fn purging_everything_must_be_explicit() {
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    process_all(&inbox).await;
    inbox.store().advance_clock(DAY);
    assert_eq!(
        inbox.purge(Duration::ZERO).await.unwrap_err().kind(),
        ErrorKind::InvalidInput
    );
    let regularly = inbox.purge_every(DAY, Purge::older_than(Duration::ZERO));
    assert_eq!(regularly.err().unwrap().kind(), ErrorKind::InvalidInput);
    assert!(inbox.find(id("m0")).await.unwrap().is_some());
    assert_eq!(inbox.purge_with(Purge::everything(), drop).await.unwrap(), 7);
}

#[tokio::test(start_paused = true)]
async fn regular_purges_delete_records_when_they_are_old_enough() {
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    let purging = inbox.purge_every(DAY / 24, Purge::older_than(DAY)).unwrap();
    let purging = tokio::spawn(purging);
    process_all(&inbox).await;
    tokio::time::sleep(DAY).await;
    assert!(inbox.find(id("m0")).await.unwrap().is_some());
    tokio::time::sleep(DAY / 24 + MINUTE).await;
    assert_eq!(inbox.find(id("m0")).await.unwrap(), None);
    assert!(!purging.is_finished());
}

/// A job's record can be dated a minute before the job was processed.
#[tokio::test(start_paused = true)]
async fn only_regular_purges_keep_records_a_minute_longer() {
    let (inbox, second) = (Inbox::new(MemoryInbox::new(), "billing").unwrap(), MINUTE / 60);
    let other = inbox.for_group("mail").unwrap();
    tokio::spawn(inbox.purge_every(second, Purge::older_than(MINUTE)).unwrap());
    process_all(&inbox).await;
    process_all(&other).await;
    tokio::time::sleep(MINUTE + second).await;
    assert_eq!(other.purge(MINUTE).await.unwrap(), 7);
    tokio::time::sleep(58 * second).await;
    assert!(inbox.find(id("m0")).await.unwrap().is_some());
    tokio::time::sleep(3 * second).await;
    assert_eq!(inbox.find(id("m0")).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn regular_purges_work_in_steps_and_continue_after_errors() {
    let store = Minimal::default();
    let unavailable = Error::new(ErrorKind::Unavailable, "test");
    let results = [
        Ok(Purged::new(1_000, true)),
        Ok(Purged::new(9, false)),
        Err(unavailable),
        Ok(Purged::default()),
    ];
    store.purges.lock().unwrap().extend(results);
    let inbox = Inbox::new(store, "billing").unwrap();
    let mut purging = Box::pin(inbox.purge_every(DAY, Purge::older_than(DAY)).unwrap());
    let mut left = Vec::new();
    for _ in 0..4 {
        let _ = timeout(DAY / 2, &mut purging).await;
        left.push(inbox.store().purges.lock().unwrap().len());
    }
    assert_eq!(left[0], 4, "the first purge does not start immediately");
    assert!(left[3] < 2, "{left:?}");
    let _ = timeout(3 * DAY, purging).await;
    assert!(inbox.store().purges.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_forgotten_message_is_new_again() {
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    process_all(&inbox).await;
    assert!(inbox.forget(id("m0")).await.unwrap());
    assert!(!inbox.forget(id("m0")).await.unwrap());
    process_all(&inbox).await;
    assert_eq!(inbox.counts().claimed, 8);
}

#[tokio::test]
async fn a_check_finds_a_missing_table() {
    let check = async |found| {
        let store = Minimal {
            found: Some(found),
            ..Minimal::default()
        };
        Inbox::new(store, "billing").unwrap().check().await
    };
    assert_eq!(check(Ok(None)).await.unwrap().to_string(), "healthy");

    let health = check(Err(Error::new(ErrorKind::Schema, "no table; call `setup`")))
        .await
        .unwrap();
    assert!(!health.is_healthy());
    assert_eq!(health.findings()[0].severity, Severity::Fault);
    assert!(
        health.to_string().starts_with("fault: no table; call `setup`"),
        "{health}"
    );

    let error = check(Err(Error::new(ErrorKind::Unavailable, "no answer")))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn a_check_returns_within_two_seconds_if_the_store_hangs() {
    let inbox = Inbox::new(Minimal::default(), "billing").unwrap();
    let start = Instant::now();
    assert_eq!(inbox.check().await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(start.elapsed() < Duration::from_secs(2));
}

#[test]
fn minutes_that_were_not_counted_continue_the_average() {
    let mut counts = RecordCounts::default();
    for (age, records) in [(0, 500), (1, 300), (2, 400), (3, 7), (60, 1)] {
        counts.add_minute(age, records);
    }
    counts.continue_average();
    assert_eq!(counts.per_minute[..3], [500, 300, 400]);
    assert_eq!(counts.per_minute[3..], [400; 57]);

    let mut one_minute = RecordCounts::default();
    one_minute.add_minute(0, 9);
    one_minute.continue_average();
    assert_eq!(one_minute.per_minute, [9; 60]);
}
