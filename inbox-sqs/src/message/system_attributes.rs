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

/// Whether SQS system attributes become message headers.
///
/// This is opt-in because an application may compute message ids from all headers. Adding headers would change those
/// ids, so messages that were already processed would no longer be recognized as duplicates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SystemAttributes {
    Hidden,
    Shown,
}

pub(crate) fn show(attributes: &HashMap<Name, String>, headers: &mut Headers) {
    for (attribute, header) in &HEADERS {
        // The producer may have copied this header from a message that it received, so remove it. Otherwise, a consumer
        // that takes message ids from this header could skip the new message as a duplicate of the old one.
        headers.remove(header);
        if let Some(value) = attributes.get(attribute) {
            headers.append(header, value.as_bytes());
        }
    }
}
