//! Groups and ids are compared byte for byte.

use inbox_core::MessageId;

use crate::consumer::{Consumer, claim_name};
use crate::context::{Check, Context, Problem, expect, id_of};

/// Group names that a store might confuse with each other because of collations, pattern matching or escaping.
const GROUPS: &[&str] = &[
    "billing",
    "Billing",
    "billing ",
    " billing",
    "bill\u{200b}ing",
    "\u{ff42}illing",
    "caf\u{e9}",
    "cafe\u{301}",
    "cafe",
    "stra\u{df}e",
    "strasse",
    "\u{1f4b0}",
    "\u{1f4b6}",
    "0",
    "00",
    "0.0",
    "null",
    "%",
    "_",
    "*",
    "b*",
    "b%",
    "'",
    "''",
    "\"",
    "\\",
    "\\\\",
    ";",
    "--",
    "$1",
    "?1",
    ":",
    "a:b",
    "{}",
    "{billing}",
    "{billing}:x",
];

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("groups").await?;
    let mut groups: Vec<String> = GROUPS.iter().copied().map(String::from).collect();
    for length in [32, 64, 128, 255] {
        // These two names differ only in their last byte.
        groups.extend(["a", "b"].map(|end| format!("{}{end}", "n".repeat(length - 1))));
    }
    // A name of 255 bytes but only 85 characters.
    groups.push("\u{20ac}".repeat(85));

    let base = 0x6ba7_b810_9dad_11d1_80b4_00c0_4fd4_30c8_u128;
    // For each byte, one id differs from `base` in a single bit of that byte.
    let one_bit = (0..16).map(|byte| base ^ (1 << (8 * byte)));
    let ids = [1, u128::MAX, 1 << 127, base].into_iter().chain(one_bit).map(id_of);
    let ids: Vec<MessageId> = ids.collect();

    for consumer in consumer.with_both_methods() {
        let id = cx.new_id();
        let keys = groups.iter().map(|group| (consumer.of_group(group), id));
        distinct(
            cx,
            format!("message {id} in {} groups with similar names", groups.len()),
            keys.collect(),
        )
        .await?;
        let consumer = consumer.of_group(consumer.method());
        let keys = ids.iter().map(|&id| (consumer.clone(), id));
        distinct(cx, format!("{} messages with similar ids", ids.len()), keys.collect()).await?;
    }
    Ok(())
}

/// Checks that the store tells all `keys`, which are pairs of consumer group and message id, apart. The first claim of
/// each key must be `New`, the second must be `Duplicate`, and each key must have its own record.
async fn distinct(cx: &Context, case: String, keys: Vec<(Consumer, MessageId)>) -> Check {
    cx.case(
        case,
        "different keys share a record, because the unique key omits the group, or because a column ignores case or \
         trailing spaces, or truncates long values",
    );
    let store = &keys[0].0;
    for expected in ["New", "Duplicate"] {
        for batch in cx.batches(&keys) {
            let mut tx = store.begin().await?;
            cx.step(format!("claimed {} of the messages", batch.len()));
            for (consumer, id) in batch {
                let claim = claim_name(&consumer.try_claim(&mut tx, (*id).into()).await?);
                expect(
                    claim == expected,
                    format!("{expected} for {}", consumer.key(*id)),
                    claim,
                )?;
            }
            store.commit(tx).await?;
        }
    }
    cx.step("looked up each record");
    for (consumer, id) in &keys {
        let key = consumer.key(*id);
        match consumer.find(*id).await? {
            Some(record) => expect(record.key == key, format!("the record of {key}"), record.key)?,
            None => return Err(Problem::new(format!("the record of {key}"), "none")),
        }
    }
    Ok(())
}
