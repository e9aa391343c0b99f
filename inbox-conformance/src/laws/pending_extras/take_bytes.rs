//! Tests that a dequeue leases only the messages that it returns, and preferably stops once their payloads reach the
//! byte limit.

use std::time::Duration;

use inbox_core::Take;

use crate::context::{Check, Context, expect, recommend};
use crate::pending::{LONG, expect_same, ids_of, leases_of};

const SIZE: usize = 10_000;

pub(crate) async fn law(cx: &Context) -> Check {
    let one = cx.consumer("take_bytes").await?;
    let mut excess = None;
    for (number, (key, bytes)) in [(None, 1), (None, SIZE * 5 / 2), (Some("a"), 2 * SIZE)]
        .into_iter()
        .enumerate()
    {
        cx.case(
            format!(
                "five payloads of {SIZE} bytes with the ordering key {key:?}, dequeued with a limit of {bytes} bytes"
            ),
            "`take_batch` ignores the byte limit, counts compressed bytes, or applies the limit after the messages \
             are leased",
        );
        let consumer = one.of_group(&format!("take_bytes {number}"));
        let mut messages = consumer.messages(&[key; 5]);
        for pending in &mut messages {
            pending.message.payload = vec![0; SIZE];
        }
        consumer.park(&messages, Duration::ZERO).await?;
        let mut rest = ids_of(&messages);
        while !rest.is_empty() {
            cx.step("called `take_batch`");
            let taken = consumer
                .take_batch(Take::new(10, LONG).per_key(10).bytes(bytes))
                .await?;
            expect(!taken.is_empty(), "at least one message", "none")?;
            let ids = ids_of(&taken);
            let leases = leases_of(&taken);
            if key.is_some() {
                expect_same(&ids, &rest[..ids.len().min(rest.len())])?;
            }
            if taken.len() > bytes.div_ceil(SIZE) {
                excess = Some(format!(
                    "{} payloads of {SIZE} bytes for a limit of {bytes}",
                    taken.len()
                ));
            }
            consumer.settle_all(&leases).await?;
            rest.retain(|id| !ids.contains(id));
        }
    }
    recommend(
        excess.is_none(),
        "`take_batch` to stop at `Take::bytes`",
        excess.unwrap_or_default(),
    )
}
