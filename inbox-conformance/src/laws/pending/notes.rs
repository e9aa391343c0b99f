//! Tests that every write stores a message's lane and notes exactly, and that every read returns them.

use std::slice::from_ref;
use std::time::{Duration, SystemTime};

use inbox_core::PendingChange::{Discard, Restore, Retry};
use inbox_core::PendingState::{Dead, Waiting};
use inbox_core::store::Due;
use inbox_core::{ErrorKind, PendingMessage, Revision, ScanPage, Update};

use super::changes::change;
use super::enqueue::enqueue;
use super::enqueue_batch::{due, try_enqueue_batch};
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, expect};
use crate::pending::{EXPIRED, HOUR, LONG, expect_same, from_lanes, ids_of};

const NOW: Duration = Duration::ZERO;

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("notes").await?;
    for method in ["park_batch", "enqueue", "enqueue_batch", "update_batch"] {
        written(cx, &one.of_group(method), method).await?;
    }
    overwritten(cx, &one.of_group("overwritten")).await?;
    replaced(cx, &one.of_group("replaced")).await?;
    operated(cx, &one.of_group("operated")).await
}

/// Returns three messages: one with the longest lane and long notes, one with neither, and one whose values look like
/// something else.
fn samples(consumer: &Consumer) -> Vec<PendingMessage> {
    let longest: String = (' '..='~').cycle().take(255).collect();
    let mut messages = consumer.messages_in(&[&longest, "", "NULL"], None);
    // The notes are not valid JSON, and a JSON column would reorder the other notes' fields.
    messages[0].notes = "{\"Z\u{fc}rich\": '\u{1f4b8}', \\u0000 %s $1\t\r\n} ".repeat(150);
    messages[2].notes = r#"{"b":1.0,  "a":[]}"#.into();
    messages[2].ordering_key = Some("key".into());
    messages
}

async fn written(cx: &Context, consumer: &Consumer, method: &str) -> Check {
    cx.case(
        format!("a lane of 255 bytes, long non-ASCII notes and empty values, written by `{method}`"),
        format!("`{method}`, or the method that reads the result back, drops or changes the lane or the notes"),
    );
    let messages = samples(consumer);
    let ids = ids_of(&messages);
    match method {
        "park_batch" => consumer.park_all(&due(&messages)).await?,
        "enqueue" => {
            for message in &messages {
                enqueue(consumer, message).await?;
            }
        }
        "enqueue_batch" => drop(cx.retry(|| try_enqueue_batch(consumer, &messages)).await?),
        _ => {
            let plain: Vec<_> = ids.iter().map(|&id| consumer.message(id, Waiting)).collect();
            consumer.park(&plain, NOW).await?;
            let leases = consumer.take_these(&ids, LONG).await?.into_iter().zip(&messages);
            let updates = leases.map(|(lease, new)| Update::release(lease).lane(&new.lane).notes(&new.notes));
            consumer.update_batch(&updates.collect::<Vec<_>>(), &[true; 3]).await?;
        }
    }
    expect_read(consumer, &messages).await?;
    let lanes: Vec<&str> = messages.iter().map(|message| message.lane.as_str()).collect();
    consumer.expect_lanes(&[lanes[2], lanes[0]]).await?;
    // The second dequeue returns the messages as interrupted.
    for take in [from_lanes(&lanes, EXPIRED), from_lanes(&[], LONG)] {
        expect_kept("take_batch", &consumer.take_exactly(&ids, take).await?, &messages)?;
    }
    Ok(())
}

async fn overwritten(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a message that is parked over an expired lease, and then twice over itself",
        "`park_batch` keeps the lane or the notes of the row that it replaces, or leaves the message in its old lane",
    );
    let id = cx.new_id();
    consumer.lease(id, EXPIRED).await?;
    let mut messages = samples(consumer);
    for message in &mut messages {
        message.message.id = id;
        consumer.park_all(&[(message, NOW)]).await?;
        expect_found(consumer, message).await?;
    }
    consumer.expect_lanes(&[&messages[2].lane]).await?;
    consumer
        .take_exactly(&[], from_lanes(&[&messages[0].lane, ""], LONG))
        .await?;
    consumer
        .take_exactly(&[id], from_lanes(&[&messages[2].lane], LONG))
        .await
        .map(drop)
}

async fn replaced(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a message in a named lane that `replace` overwrites twice",
        "`replace` does not return the previous lane and notes, or does not store the new ones",
    );
    let store = consumer.pending()?;
    let mut old = samples(consumer).remove(0);
    let id = old.message.id;
    consumer.park(from_ref(&old), NOW).await?;
    for notes in [format!("new {}", old.notes), String::new()] {
        let mut new = consumer.message(id, Waiting);
        new.notes = notes;
        let mut tx = consumer.begin().await?;
        cx.step("called `replace`");
        let previous = store
            .replace(&mut tx, &new.key(), Some((&new, Due::After(NOW))))
            .await?;
        consumer.commit(tx).await?;
        expect_kept("replace", previous.as_slice(), from_ref(&old))?;
        expect_found(consumer, &new).await?;
        old = new;
    }
    consumer.expect_lanes(&[]).await?;
    consumer.take_only(id, LONG).await.map(drop)
}

async fn operated(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a dead letter in a named lane, which an operator discards, restores, retries and repairs",
        "`change_batch` or `repair` drops the lane or the notes, or does not put the message back into its lane",
    );
    let store = consumer.pending()?;
    let mut message = samples(consumer).remove(0);
    message.state = Dead;
    let lane = [message.lane.as_str()];
    consumer.park(from_ref(&message), HOUR).await?;
    let mut shown = expect_found(consumer, &message).await?;
    for wanted in [Discard, Restore, Retry, Discard] {
        change(consumer, wanted, &[Revision::from(&shown)], &[true]).await?;
        shown = expect_found(consumer, &message).await?;
        consumer.expect_lanes(&lane[..usize::from(wanted == Retry)]).await?;
    }
    cx.step("called `repair`");
    match store.repair(&shown).await {
        Err(error) if error.kind() == ErrorKind::Unsupported => {
            change(consumer, Retry, &[Revision::from(&shown)], &[true]).await?;
        }
        repaired => expect_same(&[repaired?], &[true])?,
    }
    consumer.expect_lanes(&lane).await?;
    consumer.take_these(&[], LONG).await?;
    let taken = consumer
        .take_exactly(&[message.message.id], from_lanes(&lane, LONG))
        .await?;
    expect_kept("take_batch", &taken, from_ref(&message))
}

/// Checks every method that reads messages without leasing them.
async fn expect_read(consumer: &Consumer, messages: &[PendingMessage]) -> Check {
    let Consumer { cx, group, .. } = consumer;
    let store = consumer.pending()?;
    for message in messages {
        expect_found(consumer, message).await?;
    }
    cx.step("listed, scanned and visited the messages");
    let mut listed = Vec::new();
    for _ in messages {
        let page = cx.retry(|| store.list_pending(group, None, listed.last(), 1)).await?;
        listed.extend(page);
    }
    expect_kept("list_pending", &listed, messages).because("`list_pending` omits the lane or the notes")?;
    for whole_below in [0, 100_000] {
        let page = ScanPage::new(None, None, 10).whole_below(whole_below);
        let scanned = cx.retry(|| store.scan_pending(group, page)).await?;
        let scanned: Vec<_> = scanned.into_iter().map(|scanned| scanned.pending).collect();
        expect_kept("scan_pending", &scanned, messages).because("`scan_pending` omits the lane or the notes")?;
    }
    let mut visited = Vec::new();
    let mut visit = |pending: &PendingMessage| visited.push(pending.clone());
    match store.visit_pending(group, SystemTime::UNIX_EPOCH, &mut visit).await {
        Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(()),
        result => result?,
    }
    expect_kept("visit_pending", &visited, messages).because("`visit_pending` omits the lane or the notes")
}

async fn expect_found(consumer: &Consumer, message: &PendingMessage) -> Check<PendingMessage> {
    let mut found = Vec::from_iter(consumer.find_pending(message.message.id).await?);
    expect_kept("find_pending", &found, from_ref(message))?;
    Ok(found.remove(0))
}

/// Checks that `got`, the result of `method`, has each of the `expected` messages with its lane and its notes.
fn expect_kept(method: &str, got: &[PendingMessage], expected: &[PendingMessage]) -> Check {
    let describe = |pending: &PendingMessage| {
        let start: String = pending.notes.chars().take(40).collect();
        format!(
            "the lane {:?} and {} bytes of notes that start with {start:?}",
            pending.lane,
            pending.notes.len()
        )
    };
    for expected in expected {
        let id = expected.message.id;
        let found = got.iter().find(|found| found.message.id == id);
        expect(
            found.is_some_and(|found| found.lane == expected.lane && found.notes == expected.notes),
            format!("`{method}` to return message {id} with {}", describe(expected)),
            found.map_or("no such message".into(), describe),
        )?;
    }
    Ok(())
}
