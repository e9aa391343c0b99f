//! Canonical forms, which leave out what a client may write differently when it repeats a request.
//!
//! Their fingerprints are stored, so the forms must not change. If in doubt, they keep a difference: the request is then
//! refused, and not lost.

mod json;

use axum::body::Bytes;
use axum::http::Request;
use axum::http::header::CONTENT_TYPE;
use memchr::memmem;
use mime::Mime;

/// Forms with more fields are not sorted.
const MAX_FIELDS: usize = 1_000;

/// Returns the canonical form of the request's body, or `None` if only its bytes can be compared.
pub(crate) fn body(request: &Request<Bytes>) -> Option<Vec<u8>> {
    let body = request.body();
    let content_type = match request.headers().get(CONTENT_TYPE) {
        Some(content_type) if content_type != "application/json" => content_type,
        _ => return json::canonical(body),
    };
    let content_type: Mime = content_type.to_str().ok()?.parse().ok()?;
    match (content_type.type_(), content_type.subtype(), content_type.suffix()) {
        (mime::MULTIPART, _, _) => multipart(body, content_type.get_param(mime::BOUNDARY)?.as_str()),
        (_, mime::JSON, _) | (_, _, Some(mime::JSON)) => json::canonical(body),
        // `curl -d` sends everything with this type.
        (_, mime::WWW_FORM_URLENCODED, _) => json::canonical(body).or_else(|| unambiguous_form(body)),
        _ => None,
    }
}

/// Sorts the fields of a form or query by name. The elements of a list keep their order, such as `a=2&a=1`, or
/// `a[][y]=1&a[][x]=2`, whose brackets may be escaped.
pub(crate) fn form(text: &[u8]) -> Vec<u8> {
    let mut fields: Vec<&[u8]> = text.split(|&byte| byte == b'&').take(MAX_FIELDS + 1).collect();
    if fields.len() > MAX_FIELDS {
        return text.into();
    }
    fields.sort_by_cached_key(|&field| field.split(|byte| b"=[%".contains(byte)).next());
    fields.join(&b'&')
}

/// Returns `None` for a form such as `10,`, which could be the canonical form of JSON.
fn unambiguous_form(body: &[u8]) -> Option<Vec<u8>> {
    let form = form(body);
    let resembles_json = match form[..] {
        [b'{' | b'[' | b'"', .., b','] => true,
        [.., b','] => !form.contains(&b'='),
        _ => false,
    };
    (!resembles_json).then_some(form)
}

/// Leaves out the boundary, which clients choose at random. Each part keeps its position, headers and bytes.
fn multipart(body: &[u8], boundary: &str) -> Option<Vec<u8>> {
    let delimiter = format!("\r\n--{boundary}");
    let finder = memmem::Finder::new(&delimiter);
    // The first boundary needs no line break before it.
    let first = delimiter.trim_start().as_bytes();
    let preamble = &body[..memmem::find(body, first)?];
    // Parsers disagree on whether a part begins at a boundary in the middle of a line.
    if !preamble.is_empty() && !preamble.ends_with(b"\r\n") {
        return None;
    }
    let mut rest = &body[preamble.len() + first.len()..];
    let mut canonical = Vec::with_capacity(body.len());
    while let Some(end) = finder.find(rest) {
        push_with_length(&mut canonical, &rest[..end]);
        rest = &rest[end + delimiter.len()..];
    }
    push_with_length(&mut canonical, if rest == b"--\r\n" { b"--" } else { rest });
    Some(canonical)
}

/// With its length, a piece cannot be confused with two shorter ones.
fn push_with_length(canonical: &mut Vec<u8>, piece: &[u8]) {
    canonical.extend_from_slice(&(piece.len() as u64).to_be_bytes());
    canonical.extend_from_slice(piece);
}
