//! CSRF protection, security headers and access control.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{self, HeaderName};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

const SECURITY_HEADERS: [(HeaderName, &str); 6] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    ),
    (header::X_FRAME_OPTIONS, "DENY"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    // Not `no-referrer`: browsers would then send `Origin: null` with our own forms, failing the CSRF check.
    (header::REFERRER_POLICY, "same-origin"),
    (header::CACHE_CONTROL, "no-store"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// Rejects cross-site requests other than `GET` and `HEAD` (CSRF), and adds the security headers to every response.
pub(crate) async fn protect(request: Request, next: Next) -> Response {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let mut response = if is_read || is_same_origin(&request) {
        next.run(request).await
    } else {
        let text = "This request came from another website, so nothing was changed. Open the web UI, and press the \
             button there. If you did that, a proxy has replaced the Host header; configure it to keep the header.";
        (StatusCode::FORBIDDEN, text).into_response()
    };
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Returns whether a request is same-origin or comes from a non-browser client.
fn is_same_origin(request: &Request) -> bool {
    let headers = request.headers();
    if let Some(site) = headers.get("sec-fetch-site") {
        return site == "same-origin" || site == "none";
    }
    // Fall back to `Origin`, because browsers omit `Sec-Fetch-Site` over plain HTTP, except to loopback addresses.
    let Some(origin) = headers.get(header::ORIGIN) else {
        return true;
    };
    let origin = origin.to_str().unwrap_or_default();
    let origin = origin.split_once("://").map(|(_, host)| host);
    origin.is_some() && origin == host(request)
}

fn host(request: &Request) -> Option<&str> {
    let header = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    header.or_else(|| request.uri().authority().map(Authority::as_str))
}

/// The access policy of the standalone server that [`serve`](crate::serve) runs.
#[derive(Clone)]
pub(crate) enum Access {
    /// Anyone on this machine.
    Local,
    /// Anyone who knows the password. Holds its SHA-256 hash.
    Password(Arc<[u8; 32]>),
}

impl Access {
    pub(crate) fn new(password: Option<&str>, address: IpAddr) -> io::Result<Self> {
        let invalid = |why| Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        match password {
            Some("") => invalid("the web UI's password is empty; set one"),
            Some(password) => Ok(Self::Password(Arc::new(hash(password.as_bytes())))),
            None if address.to_canonical().is_loopback() => Ok(Self::Local),
            None => invalid("others can reach this address; set a password, or listen on 127.0.0.1"),
        }
    }
}

pub(crate) async fn check(State(access): State<Access>, request: Request, next: Next) -> Response {
    match access {
        Access::Local if !host(&request).is_some_and(is_loopback) => {
            let text = "Without a password, the web UI is only available at localhost or 127.0.0.1.";
            (StatusCode::FORBIDDEN, text).into_response()
        }
        Access::Password(expected)
            if !password(request.headers()).is_some_and(|given| hash(&given).ct_eq(&*expected).into()) =>
        {
            let challenge = [(header::WWW_AUTHENTICATE, r#"Basic realm="inbox", charset="UTF-8""#)];
            (
                StatusCode::UNAUTHORIZED,
                challenge,
                "The web UI requires a password. Any user name works.",
            )
                .into_response()
        }
        _ => next.run(request).await,
    }
}

/// Returns whether a `Host` header is `localhost` or a loopback address. Any other name could belong to a website that
/// has pointed its DNS at this machine (DNS rebinding).
fn is_loopback(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let address = name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    name.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}

/// Hashes a password to a fixed length, so that the constant-time comparison does not leak the password's length.
fn hash(password: &[u8]) -> [u8; 32] {
    Sha256::digest(password).into()
}

/// Extracts the password from a Basic `Authorization` header.
fn password(headers: &HeaderMap) -> Option<Vec<u8>> {
    let (scheme, encoded) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let credentials = BASE64_STANDARD.decode(encoded.trim()).ok()?;
    let colon = credentials.iter().position(|&byte| byte == b':')?;
    Some(credentials[colon + 1..].to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_hosts_are_local() {
        for host in [
            "localhost",
            "LOCALHOST:8080",
            "127.0.0.1:80",
            "127.1.2.3",
            "[::1]:8080",
            "[::1]",
        ] {
            assert!(is_loopback(host), "{host}");
        }
        for host in [
            "",
            "evil.example",
            "localhost.evil.example",
            "127.0.0.1.evil.example:80",
            "10.0.0.1",
            "[::2]",
            "::1:x",
        ] {
            assert!(!is_loopback(host), "{host}");
        }
    }

    #[test]
    fn other_addresses_need_a_password() {
        let access = |password, address: &str| Access::new(password, address.parse().unwrap());
        assert!(access(None, "127.0.0.1").is_ok() && access(None, "::1").is_ok());
        assert!(access(None, "0.0.0.0").is_err() && access(None, "::").is_err());
        assert!(access(Some("secret"), "0.0.0.0").is_ok());
        assert!(access(Some(""), "127.0.0.1").is_err());
    }
}
