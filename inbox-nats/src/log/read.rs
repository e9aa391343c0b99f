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
const MAX_REQUESTS: u64 = 2_048;

/// The most bytes that open requests may bring. The server drops a client for which it has to buffer 64 MiB, and Base64
/// adds a third.
const MAX_IN_FLIGHT_BYTES: usize = 24 << 20;

const MAX_IN_FLIGHT_REQUESTS: usize = 32;

/// After so many messages of other subjects in a row, the server searches for the next that the filter selects. It does
/// not say what is deleted on the way, but the stream then seems to keep its messages.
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
        // A stream deletes its oldest messages by the million.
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
        if let Some(fetched) = selected.and_then(|stored| convert_stored(&stored, &api.consumer.stream_name, ids)) {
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

/// Returns the position after the last message that the filter selects. It searches by halves, because the stream's
/// state needs another permission, and ignores the filter.
pub(super) async fn end(api: Api<'_>, filter: &Filter) -> Result<u64> {
    let patterns: Vec<&str> = filter.patterns().collect();
    let mut low = 1_u64;
    let mut high = u64::MAX;
    while low < high {
        // Doubles until it has passed the end.
        let from = low.midpoint(high).min(low.saturating_mul(2));
        match next_matching(api, &patterns, from..high).await? {
            found if found < high => low = found + 1,
            _ => high = from,
        }
    }
    Ok(low)
}

/// Returns the first of these positions that has a message with one of the subjects, or else their end.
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
