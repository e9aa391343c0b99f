//! Looks for a mistake that breaks many laws, because none of them could name it.

use std::time::Duration;

use crate::Law;
use crate::applicability::needs_pending;
use crate::context::{Check, Context};
use crate::laws::key_value::rules;
use crate::laws::required::time;

const STALE_READS: &str = "reads or scans miss the latest commits, as they do on a stale replica or in a cache";

/// Returns a mistake for which there is evidence, after `law` has failed.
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

/// The evidence is a record that a claim sees before a look-up does.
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
        // Some replicas only catch up with further commits.
        writer.process_all(&[cx.new_id()]).await?;
        tokio::time::sleep(Duration::from_millis(50)).await;
        if reader.find(id).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
