//! Takes pass over a renewed lease only while it lasts.

use inbox_core::{Lease, Pending};
use inbox_test_support::OneMessage;
use tokio::time::sleep;

use crate::{Billing, Database, HOUR, SECOND, Test, enqueue, messages, open, take_all};

async fn running() -> Test<(Billing, Vec<Lease>)> {
    let inbox = open(Database::new(None)).await?;
    enqueue(&inbox, messages("order", 1)).await?;
    let leases = take_all(&inbox).await?;
    Ok((inbox, leases))
}

#[tokio::test(start_paused = true)]
async fn earlier_renewals_hide_no_interrupted_message() -> Test {
    let (inbox, leases) = running().await?;
    let (store, group) = (inbox.store(), inbox.group());
    let take_after_its_end = async |case: &str| {
        sleep(2 * SECOND).await;
        let leases = take_all(&inbox).await?;
        assert_eq!(store.renew_batch(group, &leases, HOUR).await?, [true], "{case}");
        Test::Ok(leases)
    };
    store.renew_batch(group, &leases, HOUR).await?;
    store.renew_batch(group, &leases, SECOND).await?;
    let leases = take_after_its_end("shortened").await?;

    store.release_batch(group, &leases).await?;
    take_all(&inbox).await?;
    take_after_its_end("released, and taken again").await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn first_renewal_fails_if_a_take_commits_before_it() -> Test {
    let (inbox, leases) = running().await?;
    inbox.store().database().state().delay_of_next_commit = Some(3 * SECOND);
    let take = async {
        sleep(2 * SECOND).await;
        take_all(&inbox).await
    };
    let (renewed, taken) = tokio::join!(inbox.store().renew_batch(inbox.group(), &leases, HOUR), take);
    assert_eq!((renewed?, taken?.len()), (vec![false], 1));
    Ok(())
}
