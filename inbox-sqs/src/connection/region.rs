//! Rejects a queue or topic whose region differs from the client's.
//!
//! The SDK always sends requests to the client's region, regardless of the queue URL or topic ARN. SQS would then
//! silently use the queue of the same name in the client's region.

use aws_sdk_sqs::config::Region;
use inbox_core::Result;

use crate::error::invalid;

/// Extracts the region from a queue URL. Returns `None` for non-AWS hosts, such as emulators and proxies.
pub(crate) fn from_url(url: &str) -> Option<String> {
    let host = url.split_once("://")?.1.split(['/', ':']).next()?.to_ascii_lowercase();
    let labels: Vec<_> = host.split('.').collect();
    match labels[..] {
        ["sqs" | "sqs-fips", region, "amazonaws", ..]
        | ["sqs" | "sqs-fips", region, "api", "aws" | "amazonwebservices", ..]
        | [_, "sqs" | "sqs-fips", region, "vpce", "amazonaws", ..]
        | [region, "queue", "amazonaws", ..] => Some(region.into()),
        ["queue", "amazonaws", "com"] => Some("us-east-1".into()),
        _ => None,
    }
}

/// Fails if the client is configured for a region other than `region`. `address` is the queue URL or topic ARN, for the
/// error message.
pub(crate) fn require_same(address: &str, region: &str, client_region: Option<&Region>) -> Result<()> {
    match client_region {
        Some(client_region) if client_region.as_ref() != region => Err(invalid(format!(
            "{address} is in the region {region}, but the client sends all requests to {client_region}; use a client for \
             {region}, or correct the address"
        ))),
        _ => Ok(()),
    }
}
