//! Reads and commits the group's offsets.
//!
//! Only the polling thread commits, and it does so synchronously, so an older commit can never overwrite a newer one.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer, ConsumerContext};
use rdkafka::error::KafkaResult;
use rdkafka::{Offset, TopicPartitionList};

use crate::delivery::assignment::{Assignment, PartitionName};
use crate::delivery::commit::Commit;

const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Loads the committed offset and its metadata for each newly assigned partition.
pub(crate) fn load_committed_offsets(
    client: &BaseConsumer<impl ConsumerContext>,
    assignment: &Mutex<Assignment>,
) -> KafkaResult<()> {
    let new = assignment
        .lock()
        .select(|partition| partition.needs_committed_offset().then_some(()));
    if new.is_empty() {
        return Ok(());
    }
    let mut list = TopicPartitionList::new();
    for (name, ()) in new {
        list.add_partition(&name.topic, name.number);
    }
    for element in client.committed_offsets(list, READ_TIMEOUT)?.elements() {
        element.error()?;
        // rdkafka panics if another application committed metadata that is not UTF-8.
        let metadata = catch_unwind(AssertUnwindSafe(|| element.metadata())).unwrap_or_default();
        let found = match element.offset() {
            Offset::Offset(offset) => Some(Commit::parse(offset, metadata)),
            _ => None,
        };
        if found.is_some_and(|commit| commit.marker.is_some()) {
            tracing::info!(
                topic = element.topic(),
                partition = element.partition(),
                "taking over a partition whose previous owner may have crashed; its unfinished messages are redelivered"
            );
        }
        if let Some(partition) = assignment.lock().by_name(element.topic(), element.partition()) {
            partition.inherit(found);
        }
    }
    Ok(())
}

/// Waits until the client is connected to the group's coordinator.
pub(crate) fn find_coordinator(client: &BaseConsumer<impl ConsumerContext>, timeout: Duration) -> KafkaResult<()> {
    client.committed_offsets(TopicPartitionList::new(), timeout).map(drop)
}

/// Moves our read position in each partition up to librdkafka's.
///
/// librdkafka skips transaction control records and aborted messages without returning them. If we did not skip those
/// offsets too, they would show up as lag forever.
///
/// Call this only when every polled message is in `assignment` or acked. Otherwise the next commit would skip a
/// message.
pub(crate) fn skip_markers(client: &BaseConsumer<impl ConsumerContext>, assignment: &Mutex<Assignment>) {
    for element in client.position().unwrap_or_default().elements() {
        let mut assignment = assignment.lock();
        let partition = assignment.by_name(element.topic(), element.partition());
        if let (Some(partition), Offset::Offset(offset)) = (partition, element.offset()) {
            partition.skip_to(offset);
        }
    }
}

pub(crate) fn commit(
    client: &BaseConsumer<impl ConsumerContext>,
    commits: &[(PartitionName, Commit)],
) -> KafkaResult<()> {
    if commits.is_empty() {
        return Ok(());
    }
    let mut list = TopicPartitionList::new();
    for (name, commit) in commits {
        let mut element = list.add_partition(&name.topic, name.number);
        element.set_offset(Offset::Offset(commit.offset))?;
        element.set_metadata(commit.metadata());
    }
    client.commit(&list, CommitMode::Sync)
}

/// Sends the final commits of revoked partitions, and completes the revocation whether or not the commit succeeds.
pub(crate) fn commit_revoked(
    client: &BaseConsumer<impl ConsumerContext>,
    assignment: &Mutex<Assignment>,
    commits: &[(PartitionName, Commit)],
) -> KafkaResult<()> {
    let result = commit(client, commits);
    assignment
        .lock()
        .finish_revocation(if result.is_ok() { commits } else { &[] });
    result
}
