//! A key survives quoting, and only its own spellings have its id. The input is `header|header`.
#![no_main]

#[path = "../../../inbox-http/src/key.rs"]
mod key;
#[path = "../../../inbox-http/src/options.rs"]
mod options;
#[path = "../../../inbox-http/src/problem.rs"]
mod problem;
#[path = "../../../inbox-http/src/running.rs"]
mod running;
#[path = "../../../inbox-http/src/uri.rs"]
mod uri;

use axum::body::Bytes;
use axum::http::Request;
use inbox_core::input::http_id;
use inbox_fuzz::parts;

use self::options::Options;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let headers: [_; 2] = parts(input);
    assert_eq!(key_in(&headers), None, "several headers are refused");
    headers.into_iter().for_each(check_spelling);

    let [Some(first), Some(second)] = headers.map(|header| key_in(&[header])) else {
        return;
    };
    let id = |caller, key| http_id("POST", "/", caller, key).unwrap();
    assert_eq!(id(None, &first) == id(None, &second), first == second);
    assert_eq!(id(Some(&first), &second) == id(Some(&second), &first), first == second);
    assert_ne!(id(Some(&first), &second), id(None, &second));
});

fn check_spelling(header: &[u8]) {
    let text = String::from_utf8_lossy(header);
    let is_printable = header.iter().all(|byte| matches!(byte, b' '..=b'~'));
    if is_printable && !text.trim().is_empty() {
        assert_eq!(key_in(&[quoted(&text).as_bytes()]).unwrap(), text);
    }

    let Some(key) = key_in(&[header]) else { return };
    match text.trim().strip_prefix(&quoted(&key)) {
        Some(parameters) => assert!(parameters.is_empty() || parameters.trim_start().starts_with(';')),
        None => assert!(key == text.trim() && !key.starts_with('"')),
    }
}

/// Returns `None` if the request is refused, as one with a blank key is.
fn key_in(headers: &[&[u8]]) -> Option<String> {
    let mut request = Request::post("/");
    for header in headers {
        request = request.header("idempotency-key", *header);
    }
    let key = key::find(&request.body(Bytes::new()).ok()?, &Options::default()).ok();
    key.filter(|key| !key.trim().is_empty())
}

fn quoted(key: &str) -> String {
    format!("\"{}\"", key.replace('\\', r"\\").replace('"', "\\\""))
}
