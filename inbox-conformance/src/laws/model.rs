//! Random sequences of all operations give the same answers, and store the same, as in `MemoryInbox`.

use std::time::Duration;

use inbox_core::PendingState::{Dead, Leased, Running, Waiting};
use inbox_core::{Lease, MessageId};

use crate::consumer::Consumer;
use crate::context::{Check, Context, expect};
use crate::operation::Operation::{
    self, Acquire, Block, Cancel, Discard, Fail, Forget, Interrupt, Park, Postpone, Process, Purge, Release, Renew,
    Repair, Restore, Retry, Settle, Take,
};
use crate::operation::{Stored, model, no_lease};
use crate::pending::{ENDED, HOUR, LONG};

/// Takes and parks are more frequent, because most others need them.
const OPERATIONS: [Operation; 26] = [
    Process,
    Park(Waiting, false),
    Park(Waiting, true),
    Park(Waiting, true),
    Park(Dead, true),
    Take,
    Take,
    Take,
    Interrupt,
    Acquire(ENDED),
    Acquire(LONG),
    Settle,
    Renew,
    Fail(None),
    Fail(Some(Duration::ZERO)),
    Fail(Some(HOUR)),
    Release,
    Postpone,
    Block,
    Retry,
    Discard,
    Restore,
    Repair,
    Cancel,
    Forget,
    Purge,
];

pub(super) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("model").await?;
    let lacking = consumer.lacking().await?;
    for seed in 0..cx.scale(4, 300) {
        cx.case(
            format!("the sequence with the seed {seed}"),
            "not known; compare the last step with the documentation of its method",
        );
        let group = format!("model {seed}");
        sequence(&consumer.of_group(&group), &model(&group).await?, &lacking, seed as u64).await?;
    }
    Ok(())
}

async fn sequence(store: &Consumer, model: &Consumer, lacking: &[Operation], mut seed: u64) -> Check {
    let (cx, ids) = (&store.cx, store.cx.new_ids(3));
    let mut below = |end: usize| {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize % end
    };
    // For each message, its leases in the store and in the model, oldest first.
    let mut leases: Vec<Vec<[Lease; 2]>> = ids.iter().map(|&id| vec![[no_lease(id); 2]]).collect();
    let mut stored = all_stored(model, &ids).await?;
    for _ in 0..100 {
        let (operation, place) = (OPERATIONS[below(OPERATIONS.len())], below(ids.len()));
        if lacking.contains(&operation) || !is_specified(operation, &stored, place) {
            continue;
        }
        let age = usize::from(below(4) == 0).min(leases[place].len() - 1);
        let [own, models] = leases[place][leases[place].len() - 1 - age];
        let stale = if age == 0 {
            ""
        } else {
            ", with its lease before the last"
        };
        cx.step(format!("{operation:?} for message {}{stale}", ids[place]));
        let expected = model.perform(operation, models, Duration::ZERO).await?;
        let got = cx.retry(|| store.perform(operation, own, Duration::ZERO)).await?;
        let [wanted, found] = [&expected, &got].map(|answer| format!("{:?}", answer.comparable()));
        expect(wanted == found, format!("the answer and the attempts {wanted}"), found)?;
        for (own, models) in got.leases.into_iter().zip(expected.leases) {
            leases[ids.iter().position(|id| *id == own.id).unwrap_or(place)].push([own, models]);
        }
        stored = all_stored(model, &ids).await?;
        let found = store.stored(ids[place]).await?;
        expect(
            found == stored[place],
            format!("{:?}", stored[place]),
            format!("{found:?}"),
        )?;
    }
    let found = all_stored(store, &ids).await?;
    expect(found == stored, format!("{stored:?} in the end"), format!("{found:?}"))
}

/// Leaves out what stores may do in different ways.
fn is_specified(operation: Operation, stored: &[Stored], place: usize) -> bool {
    match operation {
        Interrupt => {
            stored
                .iter()
                .filter(|one| matches!(one.state, Some(Waiting | Running)))
                .count()
                == 1
        }
        Process | Fail(None) | Block | Postpone => stored[place].state != Some(Leased),
        _ => true,
    }
}

async fn all_stored(consumer: &Consumer, ids: &[MessageId]) -> Check<Vec<Stored>> {
    let mut all = Vec::new();
    for &id in ids {
        all.push(consumer.stored(id).await?);
    }
    Ok(all)
}
