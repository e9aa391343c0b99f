//! Converts an AWS X-Ray trace header to a W3C `traceparent`. Both use trace and parent ids of the same lengths.

use inbox_core::Headers;

use super::system_attributes::TRACE_HEADER;

const TRACEPARENT: &str = "traceparent";

/// Derives a `traceparent` from X-Ray's header, unless the producer has set one.
pub(crate) fn add_traceparent(headers: &mut Headers) {
    let Some(derived) = headers.get(TRACE_HEADER).and_then(traceparent) else {
        return;
    };
    if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(TRACEPARENT)) {
        headers.push(TRACEPARENT, derived);
    }
}

fn traceparent(header: &str) -> Option<String> {
    let field = |name| header.split(';').find_map(|field| field.trim().strip_prefix(name));
    let trace = field("Root=1-")?.replacen('-', "", 1);
    let parent = field("Parent=")?;
    // Ignore unsampled traces. AWS propagates the header even when X-Ray is disabled, and an unsampled parent would
    // suppress the consumer's own traces.
    let is_sampled = field("Sampled=")? == "1";
    (is_sampled && is_id(&trace, 32) && is_id(parent, 16))
        .then(|| format!("00-{trace}-{parent}-01").to_ascii_lowercase())
}

fn is_id(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit()) && text.bytes().any(|byte| byte != b'0')
}
