//! Tests that `scan_pending` returns each pending message once, and that `queues` reports the message at the head of
//! each ordering key.

use std::time::Duration;

use inbox_core::PendingState::{Dead, Waiting};
use inbox_core::{KeyQueue, MessageId, PendingMessage, ScanPage, Scanned};

use crate::consumer::Consumer;
use crate::context::{Check, Context, expect};
use crate::pending::{HOUR, expect_same};

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("scan").await?;
    // Store the messages in ascending id order. A store may break timestamp ties by id, and we want it to list the
    // messages in the order in which we stored them.
    let mut ids: Vec<MessageId> = (0..8).map(|_| cx.new_id()).collect();
    ids.sort_unstable();
    let kinds = [
        (Dead, "a"),
        (Waiting, "b"),
        (Waiting, "a"),
        (Dead, "c"),
        (Waiting, "a"),
        (Waiting, "b"),
        (Waiting, "a"),
        (Waiting, "c"),
    ];
    let mut parked = Vec::new();
    for (&id, (state, key)) in ids.iter().zip(kinds) {
        let mut pending = one.message(id, state);
        pending.ordering_key = Some(key.into());
        pending.message.headers.push("name", [0, 255]);
        parked.push(pending);
    }
    parked[1].message.payload = vec![255; 2_000];
    parked[2].message.payload = vec![0, 255];
    one.park(&parked, HOUR).await?;
    let other = one.of_group("scan_other");
    other.park(&[other.message(cx.new_id(), Dead)], Duration::ZERO).await?;

    pages(cx, &one, &parked).await?;
    cx.case(
        "ordering keys with three, two and one waiting messages",
        "the query counts dead letters, or does not report the earliest parked message as the first in line",
    );
    let store = one.pending()?;
    let [a, b] = [(ids[2], 3), (ids[1], 2)].map(|(first, length)| KeyQueue { first, length });
    for (key, limit, expected) in [
        (None, 9, &[a, b][..]),
        (None, 1, &[a]),
        (Some("b"), 9, &[b]),
        (Some("c"), 9, &[]),
    ] {
        cx.step(format!("asked for up to {limit} queues with the ordering key {key:?}"));
        expect_same(&cx.retry(|| store.queues(&one.group, key, limit)).await?, expected)?;
    }
    Ok(())
}

async fn pages(cx: &Context, one: &Consumer, parked: &[PendingMessage]) -> Check {
    cx.case(
        "eight messages, scanned in pages of three",
        "`scan_pending` skips or repeats a message between pages, or returns the wrong content",
    );
    let store = one.pending()?;
    for (state, whole_below) in [(None, 1_000), (Some(Dead), 1_000), (Some(Waiting), 0)] {
        cx.step(format!(
            "scanned messages in the state {state:?}, including the content of those below {whole_below} bytes"
        ));
        let mut scanned: Vec<Scanned> = Vec::new();
        for _ in 0..3 {
            let page = ScanPage::new(state, scanned.last(), 3).whole_below(whole_below);
            let page = cx.retry(|| store.scan_pending(&one.group, page)).await?;
            expect(page.len() <= 3, "at most 3 messages", page.len())?;
            scanned.extend(page);
        }
        let expected: Vec<_> = parked
            .iter()
            .filter(|pending| state.is_none_or(|state| state == pending.state))
            .collect();
        expect(
            scanned.len() == expected.len(),
            format!("{} messages", expected.len()),
            scanned.len(),
        )?;
        for (scanned, PendingMessage { message, .. }) in scanned.iter().zip(expected) {
            let got = &scanned.pending.message;
            expect(got.id == message.id, message.id.to_string(), got.id)?;
            if scanned.is_whole {
                expect(
                    message.size() < whole_below as usize,
                    "a large message without its content",
                    "a message with its content",
                )?;
                expect_same(&[(&got.headers, &got.payload)], &[(&message.headers, &message.payload)])?;
            }
        }
    }
    Ok(())
}
