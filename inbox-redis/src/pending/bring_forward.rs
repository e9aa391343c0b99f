//! Makes postponed messages due.

use std::time::SystemTime;

use inbox_core::{ConsumerGroup, Result, from_ticks, to_ticks};

use crate::record::MICROSECOND;
use crate::script;
use crate::store::RedisInbox;

/// One script looks at this many messages, because the server does nothing else while it runs.
const STEP: usize = 250;

pub(crate) async fn bring_forward(
    shards: &[RedisInbox],
    group: &ConsumerGroup,
    reason: &str,
    from: SystemTime,
    limit: u32,
) -> Result<Vec<SystemTime>> {
    let (mut times, limit) = (Vec::new(), limit as usize);
    for store in shards {
        // The search continues at this time, after so many messages that have it.
        let mut place = (to_ticks(from, MICROSECOND), 0);
        while times.len() < limit {
            let arguments = (reason, place, STEP, limit - times.len());
            let call = store.shared.script(&script::BRING_FORWARD, group).arg(arguments);
            let (looked_at, time, passed, changed): (usize, i64, u64, Vec<i64>) =
                store.shared.call(&call, "make postponed messages due").await?;
            times.extend(changed.into_iter().filter_map(|due| from_ticks(due, MICROSECOND)));
            place = (time, passed);
            if looked_at < STEP {
                break;
            }
        }
    }
    Ok(times)
}
