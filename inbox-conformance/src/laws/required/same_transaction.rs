//! A second claim of a message in the same transaction is Duplicate.

use crate::consumer::expect_claims;
use crate::context::{Check, Context};

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("same_transaction").await?;
    for first in consumer.with_both_methods() {
        for second in consumer.with_both_methods() {
            let id = cx.new_id();
            cx.case(
                format!("message {id}, claimed twice in one transaction"),
                "`try_claim` sees only committed records, or mistakes the transaction's own claim for another \
                 consumer's",
            );
            let mut tx = consumer.begin().await?;
            first.claim_new(&mut tx, id).await?;
            let claim = second.claim(&mut tx, id).await?;
            expect_claims(&[claim], ["Duplicate"])?;
            consumer.commit(tx).await?;
            consumer.expect_duplicate(id).await?;
        }
    }

    let ids = cx.new_ids(3);
    cx.case(
        format!("message {}, claimed alone and then in a batch of three", ids[1]),
        "`try_claim_batch` sees only committed records, or returns its results out of order",
    );
    let mut tx = consumer.begin().await?;
    consumer.claim_new(&mut tx, ids[1]).await?;
    let claims = consumer.claim_batch(&mut tx, &ids).await?;
    expect_claims(&claims, ["New", "Duplicate", "New"])?;
    consumer.commit(tx).await
}
