//! [`Identity`], which decides whether two requests are the same.

use axum::body::Bytes;
use axum::http::Request;
use axum::response::Response;
use inbox_core::{Delivery, Fingerprint, MessageId, input};

use crate::options::Options;
use crate::uri::path;
use crate::{content, key, problem};

/// The id of a request, and its two fingerprints. Requests with one id are the same if either fingerprint is.
///
/// The fingerprint in the record stays that of the bytes, because earlier versions of the layer compare only that one,
/// and may run at the same time.
pub(crate) struct Identity {
    /// The id for the caller, key, method and path, with the fingerprint for the record.
    pub(crate) delivery: Delivery,
    /// The fingerprint of the [canonical](content) query and body, which is stored with the response.
    pub(crate) content: Fingerprint,
}

impl Identity {
    /// Returns a response if the caller or the key is missing. `is_truncated` means that this is only the start of the body.
    pub(crate) fn of(request: &Request<Bytes>, is_truncated: bool, options: &Options) -> Result<Self, Response> {
        let caller = match &options.caller {
            Some(caller) => Some(caller(request).ok_or_else(problem::unknown_caller)?),
            None => None,
        };
        let key = key::find(request, options)?;
        let path = path(request.extensions(), request.uri());
        let id = input::http_id(request.method().as_str(), path, caller.as_deref(), &key);
        let id = id.map_err(|_| problem::invalid_key())?;

        let query = request
            .uri()
            .query()
            .filter(|_| !options.ignores_query)
            .unwrap_or_default();
        let canonical_query = Fingerprint::of(content::form(query.as_bytes()));
        let body = Fingerprint::of(request.body());
        // Of two uploads that differ after the cut, the boundary is the only visible difference.
        let canonical_body = if is_truncated { None } else { content::body(request) };
        // Bytes that merely look like a canonical form must not get its fingerprint.
        let canonical_body = canonical_body.map_or_else(|| combine(body, body), Fingerprint::of);
        let recorded = if options.compares_bodies || key::is_client_generated(request.headers(), options) {
            combine(Fingerprint::of(query), body)
        } else {
            canonical_query // providers can change the body of an event
        };
        Ok(Self {
            delivery: Delivery::new(id).with_fingerprint(recorded),
            content: combine(canonical_query, canonical_body),
        })
    }

    pub(crate) const fn id(&self) -> MessageId {
        self.delivery.id()
    }
}

fn combine(first: Fingerprint, second: Fingerprint) -> Fingerprint {
    Fingerprint::of([*first.as_bytes(), *second.as_bytes()].as_flattened())
}
