//! [`Repeatable`], a request that was read, and its message id.

use std::hash::{BuildHasher, RandomState};
use std::time::SystemTime;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{self, HeaderMap};
use axum::response::Response;
use futures_util::{StreamExt, stream};
use inbox_core::{Delivery, Fingerprint, MessageId, Result};

use crate::handler::Handler;
use crate::layer::Options;
use crate::problem;
use crate::shared::Shared;
use crate::uri::path;

/// Reads at most `limit` bytes of a body. If the body is larger, also returns the whole body.
pub(crate) async fn read(body: Body, limit: usize) -> Result<(Bytes, Option<Body>), axum::Error> {
    let mut start = Vec::with_capacity(usize::try_from(body.size_hint().lower()).unwrap_or(limit).min(limit));
    let mut rest = body.into_data_stream();
    while let Some(data) = rest.next().await {
        start.extend_from_slice(&data?);
        if start.len() > limit {
            let start = Bytes::from(start);
            let whole = stream::iter([Ok(start.clone())]).chain(rest);
            return Ok((start.slice(..limit), Some(Body::from_stream(whole))));
        }
    }
    Ok((start.into(), None))
}

/// A request that can be sent to the handler several times.
pub(crate) struct Repeatable<H> {
    handler: H,
    pub(crate) delivery: Delivery,
    /// The request with its body. If the body is above the limit, with the beginning of the body.
    start: http::Request<Bytes>,
    /// The whole body if it is above the limit. It can be sent only once.
    large: Shared<Body>,
    pub(crate) is_large: bool,
}

impl<H: Handler> Repeatable<H> {
    /// Reads the body, and finds the caller and the key. Returns a response if one of them is missing.
    pub(crate) async fn read(request: Request, handler: H, options: &Options) -> Result<Self, Response> {
        let (parts, body) = request.into_parts();
        let limit = options.max_request_body;
        let (start, large) = read(body, limit).await.map_err(|_| problem::unreadable_body())?;
        if large.is_some() && !options.passes_large_bodies {
            return Err(problem::request_too_large(limit));
        }
        let start = http::Request::from_parts(parts, start);
        Ok(Self {
            handler,
            delivery: delivery(&start, options)?,
            start,
            is_large: large.is_some(),
            large: Shared::new(large),
        })
    }

    /// Sends the request to the handler, with an extension.
    pub(crate) async fn send<T>(&self, extension: T) -> Result<Response, H::Failure>
    where
        T: Clone + Send + Sync + 'static,
    {
        let large = self.large.take();
        let mut request = self.start.clone().map(|start| large.unwrap_or_else(|| start.into()));
        request.extensions_mut().insert(extension);
        self.handler.send(request).await
    }

    /// Returns whether the handler has already received a body that can be sent only once.
    pub(crate) fn is_spent(&self) -> bool {
        self.is_large && self.large.is_empty()
    }
}

/// Returns the message id for the request's caller, key, method and path, with a fingerprint of its query and body.
/// Returns a response if the caller or the key is missing.
fn delivery(request: &http::Request<Bytes>, options: &Options) -> Result<Delivery, Response> {
    let caller = match &options.caller {
        Some(caller) => format!("caller {}", caller(request).ok_or_else(problem::unknown_caller)?),
        None => "anybody".into(),
    };
    let key = match &options.key {
        Some(key) => key(request).filter(|key| !key.trim().is_empty()),
        None => header_key(request.headers())?,
    };
    let key = match key {
        Some(key) => key,
        None if options.requires_key => return Err(problem::missing_key(options.key.is_none())),
        None => random_key(),
    };
    let path = path(request.extensions(), request.uri());
    let id = MessageId::from_parts([request.method().as_str(), path, &caller, &key]);
    let id = id.map_err(|_| problem::invalid_key())?;
    if options.key.is_some() {
        return Ok(id.into()); // providers can change other parts of an event
    }
    let query = request.uri().query().unwrap_or_default();
    let parts = [Fingerprint::of(query), Fingerprint::of(request.body())];
    Ok(id.with_payload(parts.map(<[u8; 16]>::from).concat()))
}

/// Returns the value of the header `Idempotency-Key`, or a response if it is invalid.
///
/// The value should be a string of a structured field (RFC 8941), but many clients leave out the quotes.
fn header_key(headers: &HeaderMap) -> Result<Option<String>, Response> {
    let mut values = headers.get_all("idempotency-key").iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    let text = value.to_str().ok().filter(|_| values.next().is_none());
    let key = text.and_then(|text| unquoted(text.trim()));
    key.map(Some).ok_or_else(problem::invalid_key)
}

/// Returns a random key, for a request that has none.
fn random_key() -> String {
    let now = SystemTime::now();
    // The hasher has random keys.
    format!("{now:?} {:x}", RandomState::new().hash_one(now))
}

fn unquoted(text: &str) -> Option<String> {
    let Some(quoted) = text.strip_prefix('"') else {
        return Some(text.to_owned());
    };
    let (mut key, mut rest) = (String::new(), quoted.chars());
    loop {
        match rest.next()? {
            '"' => break,
            '\\' => key.push(rest.next().filter(|escaped| matches!(escaped, '"' | '\\'))?),
            other => key.push(other),
        }
    }
    // Parameters can follow the string. They have no meaning here.
    let rest = rest.as_str().trim_start();
    (rest.is_empty() || rest.starts_with(';')).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_can_have_quotes() {
        let cases = [
            ("8e03978e", Some("8e03978e")),
            (r#""8e03978e""#, Some("8e03978e")),
            (r#""a \"b\" \\c"; version=1"#, Some(r#"a "b" \c"#)),
            (r#"a"b"#, Some(r#"a"b"#)),
            (r#""""#, Some("")),
            (r#""a"#, None),
            (r#""a" b"#, None),
            (r#""a", "b""#, None),
            (r#""\a""#, None),
        ];
        for (text, key) in cases {
            assert_eq!(unquoted(text).as_deref(), key, "{text}");
        }
    }
}
