//! [`Identity`], which determines whether a request is a retry of an earlier request.

use axum::body::Bytes;
use axum::http::Request;
use axum::response::Response;
use inbox_core::{Delivery, Fingerprint, MessageId, input};

use crate::options::Options;
use crate::uri::path;
use crate::{content, key, problem};

/// A request's message id and two fingerprints. Requests with the same id are duplicates if either fingerprint matches.
///
/// The inbox record must keep the fingerprint of the raw bytes, because older versions of the layer compare only that
/// fingerprint and may run alongside this version. The fingerprint of the canonical content is stored with the
/// response.
pub(crate) struct Identity {
    /// The message id (derived from the caller, key, method and path) and the fingerprint to store in the inbox record.
    pub(crate) delivery: Delivery,
    /// The fingerprint of the [canonical](content) query and body, which is stored with the response.
    pub(crate) content: Fingerprint,
}

impl Identity {
    /// Computes a request's identity, or returns an error response if the caller is unknown or the key is missing or
    /// invalid. `is_truncated` means that `request` holds only a prefix of the body.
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
        // Don't canonicalize a truncated body. If two uploads differ only past the size limit, their random multipart
        // boundaries are the only way to tell them apart.
        let canonical_body = if is_truncated { None } else { content::body(request) };
        // If there is no canonical form, hash the body's fingerprint again. Otherwise a raw body that happens to equal
        // another body's canonical form would get the same fingerprint.
        let canonical_body = canonical_body.map_or_else(|| combine(body, body), Fingerprint::of);
        let recorded = if options.compares_bodies || key::is_client_generated(request.headers(), options) {
            combine(Fingerprint::of(query), body)
        } else {
            canonical_query // ignore the body: webhook providers may modify an event when they redeliver it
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
