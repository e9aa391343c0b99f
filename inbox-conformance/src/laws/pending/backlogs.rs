//! Tests large backlogs and batches, to catch methods that silently stop at a page or chunk size such as 100 or 1,024.

use std::time::{Duration, SystemTime};

use inbox_core::PendingState::Waiting;
use inbox_core::{
    AfterUpdate, ErrorKind, KeyQueue, Lease, MessageId, PendingChange, PendingMessage, Purge, Result, Revision,
    ScanPage, Take, Update,
};

use super::enqueue_batch::due;
use super::retention::purge;
use crate::Law;
use crate::applicability::can_test;
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, UNKNOWN_CAUSE, expect};
use crate::operation::no_lease;
use crate::pending::{HOUR, LONG, ids_of, leases_of};

const NOW: Duration = Duration::ZERO;

/// Sizes at which a store is likely to end a page or split a batch.
const ROUND_NUMBERS: [usize; 11] = [32, 50, 64, 100, 128, 200, 256, 500, 512, 1_000, 1_024];

/// A message count larger than every size in `ROUND_NUMBERS`.
const MANY: usize = 1_030;

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("backlogs").await?;
    long_queue(cx, &consumer).await?;
    if can_test(Law::PendingBatches, cx) && can_test(Law::Changes, cx) {
        batches(cx, &consumer.of_group("batches")).await?;
        many_updates(cx, &consumer.of_group("updates")).await?;
    }
    Ok(())
}

/// Checks that `got` equals `expected`. The lists are too long to print, so a failure reports only their lengths and
/// how many leading items match.
fn expect_all<T: PartialEq>(consumer: &Consumer, method: &str, got: &[T], expected: &[T]) -> Check {
    consumer.cx.step(format!("called `{method}`"));
    let right = got
        .iter()
        .zip(expected)
        .take_while(|(got, expected)| got == expected)
        .count();
    let found = format!("{} results, of which the first {right} are correct", got.len());
    expect(got == expected, format!("{} results", expected.len()), found).because(&truncation_cause(method))
}

fn expect_count(method: &str, got: Result<u64>, expected: usize) -> Check {
    match got {
        Err(error) if error.kind() == ErrorKind::Unsupported => Ok(()),
        got => {
            let got = got?;
            expect(
                got == expected as u64,
                format!("{expected} messages after `{method}`"),
                got,
            )
            .because(&truncation_cause(method))
        }
    }
}

fn truncation_cause(method: &str) -> String {
    format!("`{method}` stops at a fixed limit, or combines its chunks incorrectly")
}

fn sorted<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    items.sort_unstable();
    items
}

async fn long_queue(cx: &Context, consumer: &Consumer) -> Check {
    let store = consumer.pending()?;
    let group = &consumer.group;
    let length = cx.scale(MANY, 10_030);
    let start_case = || {
        cx.case(
            format!(
                "{length} messages with one ordering key, whose first is not due, and one message with another key"
            ),
            UNKNOWN_CAUSE,
        );
    };
    start_case();
    let mut messages = consumer.messages(&vec![Some("busy"); length]);
    messages.extend(consumer.messages(&[Some("free")]));
    consumer.park(&messages[..1], HOUR).await?;
    // Let the clock tick, so that the other messages sort after the first one even with millisecond timestamps.
    tokio::time::sleep(Duration::from_millis(2)).await;
    consumer.park_all(&due(&messages[1..])).await?;
    // Restart the test case to clear its log. The setup above would otherwise flood a failure report.
    start_case();

    let ids = ids_of(&messages);
    let waiting = cx.retry(|| store.count_pending(group)).await?.waiting;
    expect_count("count_pending", Ok(waiting), ids.len())?;
    pages(consumer, &sorted(ids.clone())).await?;
    if can_test(Law::Scan, cx) {
        let queue = KeyQueue {
            first: ids[0],
            length: length as u64,
        };
        expect_all(
            consumer,
            "queues",
            &cx.retry(|| store.queues(group, None, 9)).await?,
            &[queue],
        )?;
    }
    let mut keys: Vec<String> = (1..cx.clamp_batch(MANY)).map(|number| number.to_string()).collect();
    keys.push("free".into());
    let mut tx = consumer.begin().await?;
    expect_all(
        consumer,
        "blocked_keys",
        &store.blocked_keys(&mut tx, group, &keys).await?,
        &["free".into()],
    )?;
    consumer.rollback(tx).await?;
    let taken = consumer.take_batch(Take::new(2, LONG).per_key(2)).await?;
    expect_all(consumer, "take_batch", &ids_of(&taken), &ids[length..])?;
    if can_test(Law::Purge, cx) && can_test(Law::Retention, cx) {
        records(consumer, &ids).await?;
    }
    Ok(())
}

/// Lists all waiting messages, but stops early if there are more than `expected`.
async fn list_waiting(consumer: &Consumer, expected: usize) -> Check<Vec<PendingMessage>> {
    let store = consumer.pending()?;
    let mut listed = Vec::new();
    while listed.len() <= expected {
        let next = || store.list_pending(&consumer.group, Some(Waiting), listed.last(), 1_000);
        let page = consumer.cx.retry(next).await?;
        if page.is_empty() {
            break;
        }
        listed.extend(page);
    }
    Ok(listed)
}

async fn pages(consumer: &Consumer, ids: &[MessageId]) -> Check {
    let cx = &consumer.cx;
    let store = consumer.pending()?;
    let group = &consumer.group;
    let listed = list_waiting(consumer, ids.len()).await?;
    expect_all(consumer, "list_pending", &sorted(ids_of(&listed)), ids)?;
    if !can_test(Law::Scan, cx) {
        return Ok(());
    }
    let mut scanned = Vec::new();
    for _ in 0..ids.len().div_ceil(1_025) {
        let page = cx
            .retry(|| store.scan_pending(group, ScanPage::new(None, scanned.last(), 1_025)))
            .await?;
        expect_count(
            "scan_pending",
            Ok(page.len() as u64),
            (ids.len() - scanned.len()).min(1_025),
        )?;
        scanned.extend(page);
    }
    expect_all(
        consumer,
        "scan_pending",
        &sorted(scanned.iter().map(|entry| entry.pending.message.id)),
        ids,
    )?;
    let mut visited = Vec::new();
    let mut visit = |pending: &PendingMessage| visited.push(pending.message.id);
    match store.visit_pending(group, SystemTime::UNIX_EPOCH, &mut visit).await {
        Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(()),
        result => result?,
    }
    expect_all(consumer, "visit_pending", &sorted(visited), ids)
}

/// Tests counting and purging the records of many processed messages.
///
/// `pending` lists unfinished messages, whose records are older. The purge must keep those records and continue past
/// them.
async fn records(consumer: &Consumer, pending: &[MessageId]) -> Check {
    let Consumer { cx, store, group, .. } = consumer;
    let done = cx.new_ids(MANY);
    for batch in done.chunks(cx.clamp_batch(300)) {
        let mut tx = consumer.begin().await?;
        consumer.claim_batch(&mut tx, batch).await?;
        consumer.commit(tx).await?;
    }
    cx.case(
        format!(
            "{MANY} purgeable records that are newer than the records of {} pending messages",
            pending.len()
        ),
        truncation_cause("purge"),
    );
    tokio::time::sleep(Duration::from_millis(2)).await;
    if can_test(Law::CountOld, cx) {
        expect_count("count_old", store.count_old(group, NOW).await, MANY)?;
    }
    if can_test(Law::Statistics, cx) {
        match store.count_records(group).await {
            Ok(counts) if counts.is_estimate => {}
            counts => expect_count("count_records", counts.map(|counts| counts.total), MANY + pending.len())?,
        }
    }
    purge(consumer, Purge::everything()).await?;
    let sample = |ids: &[MessageId]| boundary_indexes().map(|index| ids[index]).collect::<Vec<_>>();
    consumer.expect_records(&sample(&done), 0).await?;
    consumer
        .expect_records(&sample(pending), boundary_indexes().count())
        .await
}

/// Returns the indexes on both sides of each likely page or chunk boundary.
fn boundary_indexes() -> impl Iterator<Item = usize> {
    ROUND_NUMBERS.into_iter().flat_map(|number| [number - 1, number])
}

/// Builds a long batch with the `real` items at the [`boundary_indexes`]. The remaining items refer to messages that do
/// not exist, which keeps the test cheap.
fn spread<T: Copy>(real: &[T], absent: impl FnMut() -> T) -> Vec<T> {
    let mut batch: Vec<T> = std::iter::repeat_with(absent).take(MANY).collect();
    for (index, &item) in boundary_indexes().zip(real) {
        batch[index] = item;
    }
    batch
}

async fn batches(cx: &Context, consumer: &Consumer) -> Check {
    let store = consumer.pending()?;
    let group = &consumer.group;
    let count = boundary_indexes().count();
    cx.case(
        format!("batches of {MANY} ids, in which only the {count} at round positions exist"),
        UNKNOWN_CAUSE,
    );
    let messages = consumer.messages(&vec![None; count]);
    let expected = spread(&vec![true; count], || false);
    consumer.park_all(&due(&messages)).await?;

    let leases = take_all(consumer, "park_batch").await?;
    expect_all(
        consumer,
        "renew_batch",
        &cx.retry(|| store.renew_batch(group, &leases, LONG)).await?,
        &expected,
    )?;
    let delay = |&lease| Update::new(lease, AfterUpdate::Due(HOUR));
    let updates: Vec<Update> = leases.iter().map(delay).collect();
    let results = cx.retry(|| store.update_batch(group, &updates)).await?;
    expect_all(consumer, "update_batch", &results, &expected)?;
    let shown: Vec<Revision> = messages.iter().map(Revision::from).collect();
    let shown = spread(&shown, || Revision::from(&consumer.message(cx.new_id(), Waiting)));
    let retried = cx
        .retry(|| store.change_batch(group, PendingChange::Retry, &shown))
        .await?;
    expect_all(consumer, "change_batch", &retried, &expected)?;

    let leases = take_all(consumer, "change_batch").await?;
    let fitting = cx.clamp_batch(MANY);
    let mut tx = consumer.begin().await?;
    let settled = store.settle_batch(&mut tx, group, &leases[..fitting]).await;
    consumer.rollback(tx).await?;
    let settled: Vec<bool> = match settled {
        // A store may reject the batch if it exceeds the database's transaction size limit.
        Err(error) if error.kind() == ErrorKind::InvalidInput => return Ok(()),
        settled => settled?.iter().map(Option::is_some).collect(),
    };
    expect_all(consumer, "settle_batch", &settled, &expected[..fitting])?;
    cx.retry(|| consumer.store.finish_batch(group, &leases)).await?;
    expect_count(
        "finish_batch",
        Ok(cx.retry(|| store.count_pending(group)).await?.running),
        0,
    )
}

async fn many_updates(cx: &Context, consumer: &Consumer) -> Check {
    let store = consumer.pending()?;
    // A store with a batch limit has to split far fewer updates, and would be slow to prepare 1,000.
    let count = 5 * cx.clamp_batch(200);
    let messages = consumer.messages(&vec![None; count]);
    consumer.park_all(&due(&messages)).await?;
    cx.case(
        format!("{count} updates in one call, each with its own values and its own lane"),
        truncation_cause("update_batch"),
    );
    let mut leases = Vec::new();
    while leases.len() < count {
        let taken = consumer.take(1_000, LONG).await?;
        expect(!taken.is_empty(), format!("{count} due messages"), leases.len())?;
        leases.extend(leases_of(&taken));
    }
    let values = |number: u32| ["error", "notes", "lane"].map(|field| format!("{field} {number:04}"));
    let update = |(number, &lease): (u32, &Lease)| {
        let [error, notes, lane] = values(number);
        let update = Update::new(lease, AfterUpdate::Due(number * HOUR));
        update.attempts(number).error(error).notes(notes).lane(lane)
    };
    let updates: Vec<Update> = (0..).zip(&leases).map(update).collect();
    let results = cx.retry(|| store.update_batch(&consumer.group, &updates)).await?;
    expect_all(consumer, "update_batch", &results, &vec![true; count])?;

    let stored = |row: PendingMessage| (row.message.attempt, row.message.id, [row.error, row.notes, row.lane]);
    let got = sorted(list_waiting(consumer, count).await?.into_iter().map(stored));
    let expected = (0..)
        .zip(&leases)
        .map(|(number, lease)| (number, lease.id, values(number)));
    let expected: Vec<_> = expected.collect();
    expect_all(consumer, "update_batch", &got, &expected)?;
    let lanes: Vec<String> = expected.into_iter().rev().map(|(_, _, [_, _, lane])| lane).collect();
    expect_all(consumer, "lanes", &consumer.lanes(None, 1_025).await?, &lanes)
}

/// Dequeues the messages that `method` has just made due. Returns their leases in a long batch, which [`spread`] pads
/// with leases on messages that do not exist.
async fn take_all(consumer: &Consumer, method: &str) -> Check<Vec<Lease>> {
    let mut leases = Vec::new();
    for _ in boundary_indexes() {
        let taken = consumer.take_batch(Take::new(1_025, LONG)).await?;
        if taken.is_empty() {
            break;
        }
        leases.extend(leases_of(&taken));
    }
    expect_count(method, Ok(leases.len() as u64), boundary_indexes().count())?;
    Ok(spread(&leases, || no_lease(consumer.cx.new_id())))
}
