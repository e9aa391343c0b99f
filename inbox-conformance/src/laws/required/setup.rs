//! Tests that setup can run repeatedly and concurrently, and that a store that is not set up tells users to call
//! `setup`.

use inbox_core::{Error, ErrorKind};

use crate::consumer::Consumer;
use crate::context::{Check, Context, Tasks, describe, expect, group_named};
use crate::erased::Store;

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer_of(cx.fixture().connect().await?, "setup");
    for consumer in consumer.with_both_methods() {
        without_setup(cx, &consumer).await?;
    }
    let id = cx.new_id();
    cx.case(
        "10 consumers that call `setup` at once",
        "`CREATE TABLE IF NOT EXISTS` can fail if several processes run it at the same time; take a lock first",
    );
    let mut consumers = Vec::new();
    for _ in 0..10 {
        consumers.push(cx.consumer_of(cx.fixture().connect().await?, "setup"));
    }
    let setups = consumers
        .into_iter()
        .map(|consumer| async move { Ok(consumer.store.setup().await?) });
    Tasks::start(setups).join().await?;
    consumer.expect_new(id).await?;

    cx.case(
        format!("message {id}, processed before `setup` runs again"),
        "`setup` deletes existing records",
    );
    consumer.store.setup().await?;
    consumer.expect_duplicate(id).await?;
    cx.step("called `ready` and `check`");
    cx.retry(|| consumer.store.ready()).await?;
    let health = consumer.store.check().await?;
    expect(
        health.is_healthy(),
        "`check` to report a healthy store after `setup`",
        &health,
    )
}

/// Uses a store before setup. It must either work, or fail with a schema error that mentions `setup`.
async fn without_setup(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a store whose `setup` has not run",
        "the store reports a missing table as a duplicate, or with an error that does not mention `setup`",
    );
    cx.step("claimed a message");
    let claimed = async {
        let mut tx = consumer.store.begin().await?;
        let claim = consumer.try_claim(&mut tx, cx.new_id().into()).await?;
        consumer.store.commit(tx).await?;
        Ok::<_, Error>(claim)
    };
    let claimed = claimed.await;
    cx.step("called `check`");
    let healthy = consumer.store.check().await?.is_healthy();
    match claimed {
        Ok(claim) => expect(
            claim.is_new() && healthy,
            "an `ErrorKind::Schema` error, or New and a healthy `check` if the store needs no setup",
            "a claim that is not New, or an unhealthy `check`",
        ),
        Err(error) => {
            let mut errors = vec![error];
            errors.extend(errors_of_statistics(&consumer.store).await);
            errors.retain(|error| error.kind() != ErrorKind::Unsupported);
            for error in errors {
                let names_setup = error.kind() == ErrorKind::Schema && error.to_string().contains("setup");
                expect(
                    names_setup,
                    "an `ErrorKind::Schema` error that mentions `setup`",
                    describe(&error),
                )?;
            }
            expect(!healthy, "`check` to report the missing table too", "a healthy store")
        }
    }
}

async fn errors_of_statistics(store: &Store) -> Vec<Error> {
    let counted = store.count_records(&group_named("statistics")).await;
    store.groups().await.err().into_iter().chain(counted.err()).collect()
}
