//! Exposes SQS system attributes as message headers, if [`SystemAttributes`] enables that.

use std::collections::HashMap;

use aws_sdk_sqs::types::MessageSystemAttributeName as Name;
use inbox_core::Headers;

pub(crate) const TRACE_HEADER: &str = "AWS.TraceHeader";

static HEADERS: [(Name, &str); 5] = [
    (Name::MessageDeduplicationId, "AWS.MessageDeduplicationId"),
    (Name::MessageGroupId, "AWS.MessageGroupId"),
    (Name::SenderId, "AWS.SenderId"),
    (Name::SequenceNumber, "AWS.SequenceNumber"),
    (Name::AwsTraceHeader, TRACE_HEADER),
];

/// Whether SQS system attributes become message headers. This is opt-in, because an application that derives message
/// ids from all headers would get different ids than it has stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SystemAttributes {
    Hidden,
    Shown,
}

pub(crate) fn show(attributes: &HashMap<Name, String>, headers: &mut Headers) {
    for (attribute, header) in &HEADERS {
        // Remove any value that the producer forwarded from another delivery. A stale id could make a new message look
        // like a duplicate.
        headers.remove(header);
        if let Some(value) = attributes.get(attribute) {
            headers.append(header, value.as_bytes());
        }
    }
}
