//! A released consumer that knows nothing of checkpoints works beside them, and moves the subscription past them.

use std::process::Stdio;

use inbox_system_tests::program::{Store, assert_right};
use tokio::task::JoinSet;

use crate::deployment::Version::{Released, Today};
use crate::deployment::{Deployment, Process, distinct_events, released_has_checkpoints, succeed};

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn checkpoints_repeat_and_lose_nothing_after_a_rollback() {
    if released_has_checkpoints() {
        inbox_test_servers::skip("this release has checkpoints");
        return;
    }
    let tests: JoinSet<()> = Store::one_of_each().into_iter().map(roll_back_twice).collect();
    tests.join_all().await;
}

async fn roll_back_twice(store: Store) {
    let [
        first,
        after_setup,
        shared,
        upgraded,
        rolled_back,
        returned,
        purged,
        last,
    ] = portions();
    let deployment = Deployment::start_with(store, &first).await;
    let follow = |version| {
        Process(
            deployment
                .billing(version, "--follow")
                .stdout(Stdio::null())
                .spawn()
                .unwrap(),
        )
    };
    let bill = |version, portion: &str| {
        deployment.publish(portion);
        let output = succeed(deployment.billing(version, ""));
        assert!(
            output.starts_with("50 processed, ") && !output.contains("read again"),
            "{output}"
        );
    };

    let mut processes = vec![follow(Released)];
    deployment.wait_for(&mut processes, 0).await;
    succeed(deployment.inbox(Today, "setup"));
    deployment.publish(&after_setup);
    deployment.wait_for(&mut processes, 0).await;
    processes.push(follow(Today));
    deployment.publish(&shared);
    deployment.wait_for(&mut processes, 0).await;
    drop(processes);
    bill(Today, &upgraded);

    // The checkpoint takes in what the released version has done, because its records are there.
    bill(Released, &rolled_back);
    bill(Today, &returned);
    let replay = succeed(deployment.billing(Today, "--durable replay"));
    let skipped = replay
        .lines()
        .find_map(|line| line.strip_suffix(" skipped in a replay"));
    assert!(replay.starts_with("0 processed, "), "{replay}");
    assert!(
        skipped.is_some_and(|count| count.parse::<u32>().unwrap() >= 150),
        "{replay}"
    );

    // Its purge does not wait for checkpoints. Messages without records then look like lost commits.
    bill(Released, &purged);
    succeed(deployment.inbox(Released, "purge --older-than 1ms"));
    deployment.publish(&last);
    let output = assert_right(&deployment.billing(Today, "--retention 30d").output().unwrap());
    assert!(output.starts_with("50 processed, "), "{output}");
}

fn portions() -> [String; 8] {
    let events = distinct_events();
    std::array::from_fn(|portion| events[50 * portion..][..50].join("\n"))
}
