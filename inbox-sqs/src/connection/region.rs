//! Refuses a queue or topic in another region than the client's.
//!
//! The SDK sends each request to its client's region, whatever the URL or ARN in it says. SQS then uses the queue of
//! that name there.

use aws_sdk_sqs::config::Region;
use inbox_core::Result;

use crate::error::invalid;

/// Returns the region in the URL of a queue, if its host is one of AWS. Those of emulators and proxies say nothing.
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

/// Fails if the `address` of a queue or topic, which names `region`, is not for this client.
pub(crate) fn require_same(address: &str, region: &str, client_region: Option<&Region>) -> Result<()> {
    match client_region {
        Some(client_region) if client_region.as_ref() != region => Err(invalid(format!(
            "{address} is in the region {region}, but the client sends all requests to {client_region}; use a client for \
             {region}, or correct the address"
        ))),
        _ => Ok(()),
    }
}
