//! Root cause analysis after a failure. Some defects, such as stale reads or a coarse clock, break many tests, and no
//! single test can identify them.

use std::time::Duration;

use crate::Law;
use crate::applicability::needs_pending;
use crate::context::{Check, Context};
use crate::laws::key_value::rules;
use crate::laws::required::time;

const STALE_READS: &str =
    "reads or scans miss the latest commits, for example because they use a stale replica or a cache";

/// Probes the store for a general defect that would explain why `law` failed. Returns `None` if there is no evidence of
/// one.
pub(crate) async fn root_cause(law: Law, cx: &Context) -> Option<String> {
    if has_stale_reads(cx).await.unwrap_or(false) {
        return Some(STALE_READS.into());
    }
    if needs_milliseconds(law) && has_coarse_clock(cx).await.unwrap_or(false) {
        return Some(time::COARSE_CLOCK.into());
    }
    if law == Law::KeyValue || !cx.fixture().is_key_value() {
        return None;
    }
    let problem = rules::check(cx).await.err()?;
    Some(problem.likely_cause.unwrap_or_else(|| cx.log().likely_cause.clone()))
}

fn needs_milliseconds(law: Law) -> bool {
    needs_pending(law) || matches!(law, Law::Answers | Law::CountOld | Law::Checkpoints | Law::KeyValue)
}

async fn has_coarse_clock(cx: &Context) -> Check<bool> {
    time::is_coarse(&cx.consumer("diagnosis").await?).await
}

/// Detects stale reads: a committed record that a claim already sees, but that `find` only returns later.
async fn has_stale_reads(cx: &Context) -> Check<bool> {
    let (writer, reader) = (cx.consumer("diagnosis").await?, cx.consumer("diagnosis").await?);
    let mut missed = None;
    for id in cx.new_ids(10) {
        writer.process_all(&[id]).await?;
        if reader.find(id).await?.is_none() {
            reader.expect_duplicate(id).await?;
            missed = Some(id);
            break;
        }
    }
    let Some(id) = missed else { return Ok(false) };
    for _ in 0..60 {
        // Keep writing, because some database replicas only catch up when further commits arrive.
        writer.process_all(&[cx.new_id()]).await?;
        tokio::time::sleep(Duration::from_millis(50)).await;
        if reader.find(id).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
