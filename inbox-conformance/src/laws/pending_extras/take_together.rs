//! Tests `Take::isolates_interrupted(false)`. A message whose lease has expired is normally dequeued alone, because it
//! may have crashed its consumer. With this setting, a store should return such messages in one batch.

use std::time::Duration;

use inbox_core::Take;

use crate::context::{Check, Context, expect, recommend};
use crate::pending::{EXPIRED, LONG, ids_of, leases_of, list};

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("take_together").await?;
    cx.case(
        "a batch whose leases have expired, a waiting message, and a dequeue with `isolates_interrupted(false)`",
        "`take_batch` ignores `Take::isolates_interrupted`, at least for the later messages of an ordering key",
    );
    let messages = consumer.messages(&[None, Some("a"), Some("b"), Some("a"), None, Some("a"), Some("b"), None]);
    let take = |lease| Take::new(20, lease).per_key(10).isolates_interrupted(false);
    consumer.park(&messages[..7], Duration::ZERO).await?;
    cx.step("dequeued a batch with leases that expire immediately");
    let expired = leases_of(&consumer.take_batch(take(EXPIRED)).await?);
    consumer.park(&messages[7..], Duration::ZERO).await?;

    cx.step("called `take_batch`");
    let taken = consumer.take_batch(take(LONG)).await?;
    expect(!taken.is_empty(), "at least one message", "none")?;
    for key in ["a", "b"] {
        let [all, got] = [&messages, &taken].map(|messages| {
            let of_key = messages
                .iter()
                .filter(|pending| pending.ordering_key.as_deref() == Some(key));
            of_key.map(|pending| pending.message.id).collect::<Vec<_>>()
        });
        expect(
            all.starts_with(&got),
            format!("the first messages of {}", list(&all)),
            list(&got),
        )?;
    }
    let ids = ids_of(&taken);
    let lost: Vec<_> = expired
        .iter()
        .copied()
        .filter(|lease| ids.contains(&lease.id))
        .collect();
    consumer.release_batch(&lost, &vec![false; lost.len()]).await?;
    consumer.settle_all(&leases_of(&taken)).await?;
    recommend(
        taken.len() >= cx.clamp_batch(expired.len() + 1),
        "one batch with both the interrupted and the waiting messages",
        format!("{} of {} messages", taken.len(), expired.len() + 1),
    )
}
