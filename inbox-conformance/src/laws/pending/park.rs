//! Tests `park_batch`, which stores a message in the database for later processing.
//!
//! - The message is committed in the same transaction as its deduplication record.
//! - The message is read back unchanged.
//! - `park_batch` does not override another consumer's lease.

use std::time::{Duration, SystemTime};

use inbox_core::store::change_one;
use inbox_core::{Headers, PendingChange, PendingMessage, PendingState};

use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, expect};
use crate::pending::{Change, EXPIRED, HOUR, LONG};

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("park").await?;
    let other = cx.consumer("park").await?;
    rolled_back(cx, &one, &other).await?;
    content(cx, &one, &other).await?;
    leased(cx, &one, &other).await
}

async fn rolled_back(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, parked in a transaction that is rolled back"),
        "`park_batch` writes outside the transaction that claims the message, so a redelivery is processed again",
    );
    let message = one.message(id, PendingState::Waiting);
    let mut tx = one.begin().await?;
    one.claim_new(&mut tx, id).await?;
    one.park_in(&mut tx, &message, Duration::ZERO, true).await?;
    one.rollback(tx).await?;
    other.expect_not_pending(id).await?;
    one.expect_new(id).await
}

async fn content(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    let bytes: Vec<u8> = (0..=255).collect();
    let mut full = one.message(cx.new_id(), PendingState::Waiting);
    full.message.payload = bytes.repeat(4096);
    full.message.headers = Headers::from_iter([
        ("Nats-Msg-Id", bytes),
        ("Nats-Msg-Id", b"\"again\" \\ \0".to_vec()),
        ("", Vec::new()),
    ]);
    full.message.published_at = Some(SystemTime::UNIX_EPOCH + Duration::from_millis(1_796_000_000_123));
    full.message.attempt = 3;
    full.ordering_key = Some(String::new());
    full.error = "\u{1f4b8} 'failed' \0 \\".repeat(1000);
    let texts = [
        &mut full.message.original_id,
        &mut full.message.subject,
        &mut full.message.origin,
    ];
    for (number, text) in texts.into_iter().enumerate() {
        *text = format!("{number}: \u{1f4b0} \"Z\u{fc}rich\" \0 %s $1 {{}}\r\n");
    }
    let mut empty = one.message(cx.new_id(), PendingState::Dead);
    empty.message.payload.clear();

    cx.case(
        "a 1 MB message with every byte value in its payload and headers, and an empty message",
        "the payload column holds text instead of bytes, values are not bound as parameters, or an empty value is \
         read as NULL",
    );
    one.park(&[full.clone(), empty.clone()], HOUR).await?;
    for (parked, attempts) in [(&full, 3), (&empty, 0)] {
        let found = other.expect_pending(parked.message.id, parked.state, attempts).await?;
        expect_same(&found, parked)?;
        let delay = found
            .available_at
            .map(|at| at.duration_since(found.created_at).unwrap_or_default());
        let expected = (parked.state != PendingState::Dead).then_some(HOUR);
        let near = |delay: Duration| delay.abs_diff(HOUR) < HOUR / 2;
        expect(
            delay.map(near) == expected.map(near),
            format!("the delay {expected:?}"),
            format!("{delay:?}"),
        )?;
    }
    cx.step("retried the large message and dequeued it");
    change_one(other.pending()?, &full.key(), PendingChange::Retry).await?;
    let taken = other.take(10, LONG).await?;
    expect(taken.len() == 1, "one message", taken.len())?;
    expect_same(&taken[0], &full)
}

/// Checks that `got`, as read from the store, has the same fields as the original, `parked`. A store may replace or
/// drop NUL characters in text fields.
fn expect_same(got: &PendingMessage, parked: &PendingMessage) -> Check {
    let text = |text: &str| text.replace(['\0', '\u{fffd}'], "");
    let texts = |pending: &PendingMessage| {
        let message = &pending.message;
        [&message.original_id, &message.subject, &message.origin, &pending.error].map(|own| text(own))
    };
    let message = &got.message;
    let original = &parked.message;
    let same = [
        ("group", got.group == parked.group),
        ("id", message.id == original.id),
        ("payload", message.payload == original.payload),
        ("headers", message.headers == original.headers),
        ("published_at", message.published_at == original.published_at),
        ("ordering_key", got.ordering_key == parked.ordering_key),
        ("original_id, subject, origin or error", texts(got) == texts(parked)),
    ];
    let others: Vec<&str> = same.iter().filter(|(_, same)| !same).map(|(name, _)| *name).collect();
    expect(
        others.is_empty(),
        "the message that was parked, unchanged",
        format!("a different {}", others.join(", ")),
    )
}

async fn leased(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    let id = cx.new_id();
    cx.case(
        format!("message {id}, leased to one consumer and parked by another"),
        "`park_batch` replaces a row without checking its lease, so two consumers process the message",
    );
    let mut message = other.message(id, PendingState::Waiting);
    let lease = one.lease(id, LONG).await?;
    let mut tx = other.begin().await?;
    other.claim_new(&mut tx, id).await?;
    other.park_in(&mut tx, &message, HOUR, false).await?;
    other.rollback(tx).await?;
    one.change(Change::Renew(lease), true).await?;

    message.message.token = lease.token;
    let mut tx = one.begin().await?;
    one.settle(&mut tx, lease, Some(PendingState::Leased)).await?;
    one.claim_new(&mut tx, id).await?;
    one.park_in(&mut tx, &message, HOUR, true).await?;
    one.commit(tx).await?;
    other.expect_pending(id, PendingState::Waiting, 0).await?;
    one.expect_lost(lease)
        .await
        .because("a lease stays valid after its holder has parked the message")?;

    let id = cx.new_id();
    cx.case(
        format!("message {id}, whose lease has expired"),
        "`park_batch` does not replace an expired lease",
    );
    one.lease(id, EXPIRED).await?;
    other.park(&[other.message(id, PendingState::Waiting)], HOUR).await
}
