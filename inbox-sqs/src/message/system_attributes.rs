//! [`SystemAttributes`]: the attributes of SQS itself, as headers.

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

/// Whether they become headers. The application must ask for that, because it may derive its stored ids from all
/// headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SystemAttributes {
    Hidden,
    Shown,
}

pub(crate) fn show(attributes: &HashMap<Name, String>, headers: &mut Headers) {
    for (attribute, header) in &HEADERS {
        // An id that was forwarded from another delivery could make a false duplicate.
        headers.remove(header);
        if let Some(value) = attributes.get(attribute) {
            headers.append(header, value.as_bytes());
        }
    }
}
