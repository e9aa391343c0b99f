//! Reads a range of a stream, by asking for many positions at a time.
//!
//! A temporary consumer would need more permissions, keep or take the messages of some streams, and not show which
//! positions are deleted.

use std::ops::Range;

use futures_util::{StreamExt, stream};
use inbox_consumer::broker::Excerpt;
use inbox_consumer::{FetchLimit, IdSource};
use inbox_core::Result;
use serde_json::json;

use super::api::Api;
use super::durable::Filter;
use crate::message::convert_stored;

/// The most requests for one excerpt, so that it does not take long if the filter selects little.
const REQUESTS: u64 = 2_048;

/// The most bytes that open requests may bring. The server drops a client for which it has to buffer 64 MiB, and Base64
/// adds a third.
const OPEN_BYTES: usize = 24 << 20;

const OPEN_REQUESTS: usize = 32;

pub(super) async fn read(
    api: Api<'_>,
    filter: &Filter,
    ids: &IdSource,
    positions: Range<u64>,
    limit: FetchLimit,
) -> Result<Excerpt> {
    let mut excerpt = Excerpt::new(Vec::new(), positions.start);
    if positions.end.saturating_sub(positions.start) > 1 {
        // A stream deletes its oldest messages by the million.
        let first = api.next_position(json!({"seq": positions.start.max(1)}), ">").await?;
        excerpt.end = first.unwrap_or(u64::MAX).clamp(positions.start, positions.end);
        excerpt.deleted = excerpt.end - positions.start;
    }
    let largest = api.context.client().server_info().max_payload.max(1);
    let mut answers = stream::iter(excerpt.end..positions.end.min(excerpt.end.saturating_add(REQUESTS)))
        .map(|position| api.message_at(position))
        .buffered((OPEN_BYTES / largest).clamp(1, OPEN_REQUESTS));
    let mut bytes = 0;
    while let Some(answer) = answers.next().await {
        let stored = answer?;
        excerpt.deleted += u64::from(stored.is_none());
        let selected = stored.filter(|stored| filter.selects(&stored.subject));
        if let Some(fetched) = selected.and_then(|stored| convert_stored(&stored, &api.consumer.stream_name, ids)) {
            bytes += fetched.message.size();
            if !excerpt.messages.is_empty() && (bytes > limit.bytes || excerpt.messages.len() >= limit.messages) {
                break;
            }
            excerpt.messages.push(fetched);
        }
        excerpt.end += 1;
    }
    Ok(excerpt)
}
