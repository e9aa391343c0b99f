//! Bodies share a canonical form only if a handler reads the same from them, and other spellings do share it. Reading a body
//! does not depend on how it is split. The input is `content type|body|body`.
#![no_main]

#[path = "../../../inbox-http/src/body.rs"]
mod body;
#[path = "../../../inbox-http/src/content/mod.rs"]
mod content;

use std::convert::Infallible;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::Request;
use futures_util::{FutureExt, stream};
use inbox_fuzz::{parts, reference_json};
use memchr::memmem;
use mime::Mime;
use serde_json::Value;

use self::body::ReadOutcome;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let [format, first, second] = parts(input);
    check_reading(first, format.len() + 1, second.len());
    check_spellings(first, second);

    let Some(form) = canonical(format, first) else { return };
    let mut shorter = first.to_vec();
    if !shorter.is_empty() {
        shorter.remove(second.len() % first.len());
    }
    for other in [second, &shorter, &form] {
        if canonical(format, other).as_ref() == Some(&form) {
            assert_eq!(Content::of(format, first), Content::of(format, other));
        }
    }
});

fn canonical(format: &[u8], body: &[u8]) -> Option<Vec<u8>> {
    let request = Request::post("/").header("content-type", format);
    content::body(&request.body(Bytes::copy_from_slice(body)).ok()?)
}

/// What a handler reads.
#[derive(Debug, PartialEq)]
enum Content<'b> {
    /// From the first boundary on, which lenient parsers also find in the middle of a line.
    Upload(&'b [u8]),
    /// `None` if a number is too large for a `Value`.
    Json(Option<Value>),
    /// By their names as they are written. The stored form does not know that `%61` is `a`.
    Fields(Vec<&'b [u8]>),
}

impl<'b> Content<'b> {
    fn of(format: &[u8], body: &'b [u8]) -> Self {
        let format: Mime = str::from_utf8(format).unwrap().parse().unwrap();
        if format.type_() == mime::MULTIPART {
            let boundary = format!("--{}", format.get_param(mime::BOUNDARY).unwrap());
            let start = memmem::find(body, boundary.as_bytes()).unwrap();
            return Self::Upload(body[start..].trim_ascii_end());
        }
        if canonical(b"application/json", body).is_some() {
            return Self::Json(serde_json::from_slice(body).ok());
        }
        let mut fields: Vec<_> = body.split(|byte| *byte == b'&').collect();
        fields.sort_by_key(|&field| field.split(|byte| b"=[".contains(byte)).next());
        Self::Fields(fields)
    }
}

fn check_spellings(first: &[u8], second: &[u8]) {
    if let Some(json) = reference_json(first) {
        let compact = format!(r#"{{"a":{json},"b":0}}"#);
        let spacious = format!(r#" {{"b": 0, "\u0061": {json:#} }}"#).replace('/', r"\/");
        let [compact, spacious] = [compact, spacious].map(|body| canonical(b"application/json", body.as_bytes()));
        assert_eq!(compact, spacious);
    }

    let upload = |boundary: &str| {
        let line = format!("\r\n--{boundary}");
        let body = [b"", first, second, b"--"].join(line.as_bytes());
        let is_unique = memmem::find_iter(&body, &line).count() == 3;
        is_unique.then(|| canonical(format!("multipart/mixed; boundary={boundary}").as_bytes(), &body).unwrap())
    };
    if let (Some(one), Some(other)) = (upload("one"), upload("other")) {
        assert_eq!(one, other);
    }
}

fn check_reading(sent: &[u8], chunk_size: usize, limit: usize) {
    let chunks: Vec<Result<_, Infallible>> = sent.chunks(chunk_size).map(|chunk| Ok(chunk.to_vec())).collect();
    let read = body::read(Body::from_stream(stream::iter(chunks)), limit, None);
    match read.now_or_never().unwrap() {
        ReadOutcome::Complete(full_body) => assert!(full_body == sent && sent.len() <= limit),
        ReadOutcome::Partial { prefix, full_body } => {
            assert!(sent.len() > limit && prefix == sent[..limit]);
            assert_eq!(to_bytes(full_body, usize::MAX).now_or_never().unwrap().unwrap(), sent);
        }
        ReadOutcome::Failed { error, .. } => panic!("{error}"),
    }
}
