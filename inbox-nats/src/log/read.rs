//! Reads a range of a stream with concurrent message get requests, one per sequence.
//!
//! We avoid a temporary consumer, because it would need more permissions, would affect which messages some streams
//! retain, and would not show which sequences were deleted.

use std::ops::Range;

use futures_util::{StreamExt, stream};
use inbox_consumer::broker::Excerpt;
use inbox_consumer::{FetchLimit, IdSource};
use inbox_core::Result;
use serde_json::json;

use super::api::Api;
use super::durable::Filter;
use crate::message::convert_stored;

/// Maximum number of sequences to request in one call to [`read`]. This bounds the call's duration when the consumer's
/// subject filter matches few messages.
const MAX_REQUESTS: u64 = 2_048;

/// Maximum total payload that in-flight requests could return. The server disconnects a client once it has buffered 64
/// MiB for it, and Base64 encoding adds a third to each payload.
const MAX_IN_FLIGHT_BYTES: usize = 24 << 20;

const MAX_IN_FLIGHT_REQUESTS: usize = 32;

/// After this many consecutive messages that do not match the filter, we ask the server to skip to the next match.
///
/// We report how many messages in a range were deleted, and cannot count those that we skip. But this many stored
/// messages in a row suggest that the stream is not deleting any here.
const SEARCH_AFTER_UNSELECTED: u32 = 16;

pub(super) async fn read(
    api: Api<'_>,
    filter: &Filter,
    ids: &IdSource,
    positions: Range<u64>,
    limit: FetchLimit,
) -> Result<Excerpt> {
    let mut excerpt = Excerpt::new(Vec::new(), positions.start);
    if positions.end.saturating_sub(positions.start) > 1 {
        // Jump to the first stored message with a single request. Retention can delete millions of old messages, far
        // too many to request one by one.
        excerpt.end = next_matching(api, &[">"], positions.clone()).await?;
        excerpt.deleted = excerpt.end - positions.start;
    }
    let max_payload = api.context.client().server_info().max_payload.max(1);
    let concurrency = (MAX_IN_FLIGHT_BYTES / max_payload).clamp(1, MAX_IN_FLIGHT_REQUESTS);
    let request_from = |start| {
        stream::iter(start..positions.end)
            .map(move |at| api.message_at(at))
            .buffered(concurrency)
    };
    let mut responses = request_from(excerpt.end);
    let mut bytes = 0;
    let mut unselected = 0;
    for _ in 0..MAX_REQUESTS {
        let Some(stored) = responses.next().await.transpose()? else {
            break;
        };
        excerpt.deleted += u64::from(stored.is_none());
        let is_unselected = stored.as_ref().is_some_and(|stored| !filter.selects(&stored.subject));
        let selected = stored.filter(|_| !is_unselected);
        let fetched = selected.and_then(|stored| convert_stored(&stored, &api.consumer.stream_name, ids));
        // A delete marker has no record, so it would look like a lost message.
        if let Some(fetched) = fetched.filter(|fetched| !fetched.is_control) {
            bytes += fetched.message.size();
            if !excerpt.messages.is_empty() && (bytes > limit.bytes || excerpt.messages.len() >= limit.messages) {
                break;
            }
            excerpt.messages.push(fetched);
        }
        excerpt.end += 1;
        unselected = if is_unselected { unselected + 1 } else { 0 };
        if unselected == SEARCH_AFTER_UNSELECTED {
            let patterns: Vec<&str> = filter.patterns().collect();
            excerpt.end = next_matching(api, &patterns, excerpt.end..positions.end).await?;
            responses = request_from(excerpt.end);
            unselected = 0;
        }
    }
    Ok(excerpt)
}

/// Returns the sequence after the last message that matches the filter. We use binary search, because the stream info
/// needs an extra permission and ignores the filter.
pub(super) async fn end(api: Api<'_>, filter: &Filter) -> Result<u64> {
    let patterns: Vec<&str> = filter.patterns().collect();
    let mut low = 1_u64;
    let mut high = u64::MAX;
    while low < high {
        // The upper bound is unknown at first, so double the probe position until it passes the last message.
        let from = low.midpoint(high).min(low.saturating_mul(2));
        match next_matching(api, &patterns, from..high).await? {
            found if found < high => low = found + 1,
            _ => high = from,
        }
    }
    Ok(low)
}

/// Returns the first sequence in `positions` whose message matches one of `subjects`, or `positions.end` if there is
/// none.
async fn next_matching(api: Api<'_>, subjects: &[&str], positions: Range<u64>) -> Result<u64> {
    let mut first = positions.end;
    for subject in subjects {
        let found = api
            .next_position(json!({"seq": positions.start.max(1)}), subject)
            .await?;
        first = first.min(found.unwrap_or(u64::MAX));
    }
    Ok(first)
}
