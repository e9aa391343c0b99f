//! Warns if authenticated users share one idempotency key namespace, which lets them read each other's responses.

use axum::http::HeaderMap;
use axum::http::header::{AUTHORIZATION, COOKIE};
use inbox_core::ConsumerGroup;

use crate::key;
use crate::options::{KeySource, Options};

/// Substrings that identify a header carrying a webhook's event id, such as `X-GitHub-Delivery` or `Webhook-Id`.
const WEBHOOK_WORDS: [&str; 3] = ["delivery", "event", "webhook"];

pub(crate) fn warn_once(headers: &HeaderMap, options: &Options, group: &ConsumerGroup) {
    let has_credentials = || headers.contains_key(AUTHORIZATION) || headers.contains_key(COOKIE);
    if options.caller.is_none() && has_credentials() && !is_webhook(headers, options) {
        options.missing_caller_warning.call_once(|| {
            tracing::warn!(
                code = "http_keys_shared",
                %group,
                help = "Call `IdempotencyLayer::caller` to scope keys per user. Retries of requests from before that \
                        change will look new, and run again. Logged once.",
                "authenticated users share one set of idempotency keys, so a user could receive another user's \
                 response"
            );
        });
    }
}

/// Returns whether the request looks like a webhook.
///
/// We normally warn if a request has credentials but idempotency keys are not scoped per user. A webhook needs no
/// warning, because its credentials identify the provider and there are no separate users.
fn is_webhook(headers: &HeaderMap, options: &Options) -> bool {
    match &options.key {
        KeySource::Header(name) => WEBHOOK_WORDS.iter().any(|word| name.as_str().contains(word)),
        KeySource::Function(_) => !key::is_client_generated(headers, options),
    }
}
