//! *Samples* show the ids of a process that lets deliveries pass before it has compared its ids with an anchor.
//!
//! The anchors then still have the ids of an earlier process, to which these messages would look lost. A sample is two
//! records without a message. One stands for a position in a log, and the other for the id that was read there. A
//! process that finds the first, but not its own second one, has other ids.

use std::time::{Duration, SystemTime};

use inbox_core::uuid::Uuid;
use inbox_core::{Delivery, MessageId, Result, to_ticks};

use crate::broker::Fetched;
use crate::checkpoints::gate::Question;
use crate::checkpoints::servers::Site;

/// The ids of its records are part of the stored format.
struct Sample {
    of_position: Delivery,
    of_id: Delivery,
}

impl Sample {
    fn new(partition: &str, position: u64, published_at: Option<SystemTime>, id: MessageId) -> Result<Self> {
        // With the time, a log that is created again does not find the samples of the former one.
        let nanos = published_at.map_or(0, |time| to_ticks(time, Duration::from_nanos(1)));
        let name = format!("sample {position} {nanos} {partition}");
        let of_position = Uuid::new_v5(&MessageId::PARTS_NAMESPACE, name.as_bytes());
        let of_id = Uuid::new_v5(&of_position, id.as_bytes());
        Ok(Self {
            of_position: Delivery::new(MessageId::from_uuid(of_position)?),
            of_id: Delivery::new(MessageId::from_uuid(of_id)?),
        })
    }
}

/// Commits a sample for each waiting delivery. Returns `false` instead if one has a sample with another id, because two
/// samples would each confirm their own source. Cancel safe.
pub(crate) async fn leave(site: &Site, partition: &str, questions: &[Question]) -> Result<bool> {
    let sample = |one: &Question| Sample::new(partition, one.position(), one.published_at, one.anchor.id());
    let samples = questions.iter().map(sample).collect::<Result<Vec<_>>>()?;
    if has_contradiction(site, &samples).await? {
        return Ok(false);
    }
    let pairs: Vec<_> = samples.iter().map(|one| [one.of_position, one.of_id]).collect();
    site.store.record_pairs(&pairs).await?;
    Ok(true)
}

/// Returns whether a process has given one of these messages from an excerpt another id. Cancel safe.
pub(crate) async fn show_other_ids(site: &Site, partition: &str, messages: &[Fetched<u64>]) -> Result<bool> {
    let sample = |one: &Fetched<u64>| Sample::new(partition, one.receipt, one.message.published_at, one.message.id);
    let samples = messages.iter().map(sample).collect::<Result<Vec<_>>>()?;
    has_contradiction(site, &samples).await
}

async fn has_contradiction(site: &Site, samples: &[Sample]) -> Result<bool> {
    let all = samples.iter().flat_map(|one| [one.of_position, one.of_id]);
    let recorded = site.recorded(all.collect()).await?;
    let contradicts = |one: &Sample| recorded.contains(&one.of_position) && !recorded.contains(&one.of_id);
    Ok(samples.iter().any(contradicts))
}
