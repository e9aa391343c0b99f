//! Reads the checkpoints that `write_checkpoints.rs` has stored, and replays their logs without the records. The tests of
//! each store run this on their fixture.

use std::collections::HashSet;
use std::ops::Range;
use std::time::Duration;

use inbox_core::for_consumers::{Canary, CheckpointTable};
use inbox_core::{Checkpoint, Inbox, Pending, Transactions, Upkeep};

use crate::groups::{END, FORGOTTEN, Group, LARGE_END, table};
use crate::log::{Client, EVEN, PARTITION, SUBSCRIPTION, id_at};

/// The number of messages that were published since the fixture was written.
const NEW: u64 = 4;

trait Store: Transactions + Pending + Upkeep + Clone {}

impl<S: Transactions + Pending + Upkeep + Clone> Store for S {}

/// `store` has the groups without shards. Nothing may need `setup`, because the schema version has not changed.
pub(crate) async fn open_whole_and_skip_a_replay<S: Transactions + Pending + Upkeep + Clone>(store: S, shards: &[S]) {
    let alone = |name| Group::new(name, std::slice::from_ref(&store), None);
    let all = async {
        stopped(alone("stopped")).await;
        forgotten(alone("forgotten")).await;
        paused(alone("paused")).await;
        reset(alone("reset")).await;
        unfinished(alone("crashed"), "open").await;
        unfinished(alone("released"), "released").await;
        filtered(alone("filtered")).await;
        large(alone("large")).await;
        forgotten(Group::new("sharded", shards, Some(0))).await;
        stopped(Group::new("unversioned", shards, None)).await;
        resharded(Group::new("resharded", shards, Some(1))).await;
    };
    let patience = Duration::from_secs(300);
    tokio::time::timeout(patience, Box::pin(all)).await.unwrap();
}

/// A consumer continues these checkpoints before the replay.
async fn stopped<S: Store>(group: Group<S>) {
    assert_is_whole(&group, "closed", 0..END).await;
    assert_runs(&group, END..END + NEW, END..END + NEW).await;
    group.delete_records(0..END + NEW).await;
    assert_runs(&group, 0..END + NEW, []).await;
}

async fn forgotten<S: Store>(group: Group<S>) {
    assert_is_whole(&group, "closed", 0..END).await;
    for inbox in &group.inboxes {
        let marks = table(inbox).await.forgotten().await.unwrap();
        assert_eq!(marks, HashSet::from([id_at(FORGOTTEN)]));
    }
    assert_replay_runs(&group, [FORGOTTEN]).await;
}

async fn paused<S: Store>(group: Group<S>) {
    assert_is_whole(&group, "closed", 0..END).await;
    assert!(group.inboxes[0].paused_since().await.unwrap().is_some());
    assert!(group.inboxes[0].resume().await.unwrap());
    assert_replay_runs(&group, []).await;
}

/// The records are still there, but no survey may cover their messages again.
async fn reset<S: Store>(group: Group<S>) {
    assert_eq!(group.inboxes[0].checkpoints().await.unwrap(), []);
    assert_eq!(table(&group.inboxes[0]).await.reset_at(PARTITION), Some(END));
    assert_runs(&group, END..END + NEW, END..END + NEW).await;
    group.delete_records(0..END + NEW).await;
    assert_runs(&group, 0..END + NEW, 0..END).await;
}

async fn unfinished<S: Store>(group: Group<S>, state: &str) {
    assert_is_whole(&group, state, 0..END).await;
    let notes = table(&group.inboxes[0]).await.notes().unwrap();
    assert!(notes.sources.keys().eq(["the topic orders"]), "{notes:?}");
    assert_replay_runs(&group, []).await;
}

/// The first half was read with a filter, which has left out every other message.
async fn filtered<S: Store>(group: Group<S>) {
    assert_is_whole(&group, "closed", END / 2 + 1..END).await;
    let former = only_checkpoint(&group.inboxes[0]).await.former;
    assert!(former.iter().map(|former| &former.filter).eq([EVEN]), "{former:?}");
    assert_replay_runs(&group, (1..END / 2).step_by(2)).await;
}

/// The checkpoint covers every other message, which takes several rows. The records are already purged.
async fn large<S: Store>(group: Group<S>) {
    let inbox = &group.inboxes[0];
    let rows = inbox.store().checkpoints().unwrap();
    let parts = rows.read_checkpoints(inbox.group(), "part/").await.unwrap();
    assert!(!parts.rows.is_empty());
    let checkpoint = only_checkpoint(inbox).await;
    assert!(
        checkpoint
            .finished
            .iter()
            .eq((0..LARGE_END).step_by(2).map(|at| at..at + 1))
    );
    assert!(checkpoint.covers(0) && checkpoint.covers(LARGE_END - 1));

    // Older fixtures have lost the seal too, which counts as a wipe.
    let nothing = async |_: &mut S::Tx| Ok::<_, inbox_core::Error>(());
    let _ = inbox.process(CheckpointTable::seal_id(), nothing).await.unwrap();

    // The whole replay would take long. Its first ranges are in a part.
    let mut client = Client::new(0..LARGE_END, "");
    client.stalls_at = END;
    let watched = client.clone();
    let drained = async move {
        while !watched.is_drained() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let (counts, handled) = group.consume(client, drained).await;
    // The other messages are in doubt, because they are older than the first checkpoint.
    assert_eq!((handled, counts.skipped, counts.dead), (vec![], END / 2, END / 2));
}

/// The first half was processed before there was a second shard.
async fn resharded<S: Store>(group: Group<S>) {
    assert_is_whole(&group, "closed", 0..END).await;
    for inbox in &group.inboxes {
        let sharding = only_checkpoint(inbox).await.sharding;
        assert_eq!((sharding.shards, sharding.version, sharding.epoch), (2, 1, 1));
    }
    assert_replay_runs(&group, []).await;
}

async fn only_checkpoint<S: Store>(inbox: &Inbox<S>) -> Checkpoint {
    let [checkpoint] = inbox.checkpoints().await.unwrap().try_into().unwrap();
    assert_eq!(
        [&checkpoint.subscription, &checkpoint.partition],
        [SUBSCRIPTION, PARTITION]
    );
    checkpoint
}

/// Checks each shard's checkpoint, canaries and seal.
async fn assert_is_whole<S: Store>(group: &Group<S>, state: &str, covered: Range<u64>) {
    for inbox in &group.inboxes {
        let checkpoint = only_checkpoint(inbox).await;
        assert_eq!((checkpoint.state(), checkpoint.next), (state, END), "{}", inbox.group());
        let found = (0..END + NEW).filter(|position| checkpoint.covers(*position));
        assert!(found.eq(covered.clone()), "{}: {checkpoint:?}", inbox.group());

        let seal = inbox.find(CheckpointTable::seal_id()).await.unwrap().unwrap();
        assert!(checkpoint.sealed_at.is_some() && checkpoint.sealed_at <= seal.processed_at);
        let canaries = table(inbox).await.notes().unwrap().canaries;
        assert!(!canaries.is_empty(), "{}", inbox.group());
        for id in canaries.iter().map(Canary::id) {
            assert!(inbox.find(id).await.unwrap().is_some(), "{}", inbox.group());
        }
        let mut messages = 0;
        for position in 0..END {
            messages += u64::from(inbox.find(id_at(position)).await.unwrap().is_some());
        }
        assert_eq!(
            inbox.group_stats(0).await.unwrap().done(),
            messages,
            "{}",
            inbox.group()
        );
    }
}

/// Deletes the records and rewinds the subscription, so that today's first consumer gets a replay and then new messages.
async fn assert_replay_runs<S: Store>(group: &Group<S>, old: impl IntoIterator<Item = u64>) {
    group.delete_records(0..END).await;
    assert_runs(group, 0..END + NEW, old.into_iter().chain(END..END + NEW)).await;
}

/// Delivers these positions. The handler must run for the `expected` ones, and the checkpoints must skip the others.
async fn assert_runs<S: Store>(group: &Group<S>, positions: Range<u64>, expected: impl IntoIterator<Item = u64>) {
    let (name, expected) = (group.inboxes[0].group(), Vec::from_iter(expected));
    let client = Client::new(positions.clone(), "");
    let caught_up = group.caught_up(&client, positions.end - 1);
    let (counts, handled) = group.consume(client, caught_up).await;
    assert_eq!(handled, expected, "{name}: {counts:?}");
    let skipped = positions.end - positions.start - expected.len() as u64;
    let found = (counts.skipped, counts.reread, counts.unchecked, counts.dead);
    assert_eq!(found, (skipped, 0, 0, 0), "{name}: {counts:?}");
}
