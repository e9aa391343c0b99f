//! [`Digest`], which tells apart request bodies that are too large to buffer and that start alike.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;

use axum::body::Body;
use futures_util::{StreamExt, stream};
use inbox_core::Fingerprint;
use inbox_core::uuid::Uuid;

use crate::response::FINGERPRINT_PREFIX;

const PREFIX: &str = "; body=";

/// The hash is chained over blocks of this size, so that it does not depend on how the network splits the body. Digests
/// are stored, so the size must never change.
const BLOCK: usize = 64 * 1024;

/// The hash of a body's first `length` bytes, or of the whole body if that is shorter. It is stored in the first line
/// of the response: `HTTP/1.1 200 OK; body=LENGTH:HASH; request=..`.
///
/// It covers what the handler has read, because nothing else can have had an effect. If the handler has read to the
/// end, `length` is one more than the body's size, so that a longer body does not match.
#[derive(Clone, Copy)]
pub(crate) struct Digest {
    pub(crate) length: u64,
    hash: Fingerprint,
}

impl Digest {
    /// An upper bound on the bytes that a digest adds to a stored response.
    pub(crate) const STORED_SIZE: usize = 64;

    pub(crate) fn of_whole(body: &[u8]) -> Self {
        let mut hasher = Hasher::default();
        hasher.update(body);
        hasher.has_ended = true;
        hasher.digest()
    }

    /// Reads as much of `body` as the digest covers, and compares it.
    pub(crate) async fn matches(self, body: Body) -> Result<bool, axum::Error> {
        let (mut hasher, mut chunks) = (Hasher::default(), body.into_data_stream());
        while hasher.length < self.length {
            let Some(chunk) = chunks.next().await.transpose()? else {
                break;
            };
            let left = usize::try_from(self.length - hasher.length).unwrap_or(usize::MAX);
            hasher.update(&chunk[..left.min(chunk.len())]);
        }
        Ok(hasher.digest().hash == self.hash)
    }

    pub(crate) fn add_to(self, answer: &mut Vec<u8>) {
        // The fingerprint stays at the end of the line, where earlier versions look for it.
        if let Some(at) = memchr::memmem::find(answer, FINGERPRINT_PREFIX.as_bytes()) {
            answer.splice(at..at, self.to_string().into_bytes());
        }
    }

    /// Returns `None` if the request's body was buffered whole, or if an earlier version stored the response.
    pub(crate) fn find_in(answer: &[u8]) -> Option<Self> {
        let line = std::str::from_utf8(answer.split(|&byte| byte == b'\r').next()?).ok()?;
        let (digest, _) = line.split_once(PREFIX)?.1.split_once(FINGERPRINT_PREFIX)?;
        let (length, hash) = digest.split_once(':')?;
        Some(Self {
            length: length.parse().ok()?,
            hash: Fingerprint::from_bytes(Uuid::try_parse(hash).ok()?.into_bytes()),
        })
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}:{}", self.length, self.hash)
    }
}

/// Hashes a body while the handler reads it.
#[derive(Clone, Default)]
pub(crate) struct Tracker(Arc<Mutex<Hasher>>);

impl Tracker {
    pub(crate) fn track(&self, body: Body) -> Body {
        let (hasher, mut chunks) = (Arc::clone(&self.0), body.into_data_stream());
        Body::from_stream(stream::poll_fn(move |cx| {
            let next = chunks.poll_next_unpin(cx);
            let mut hasher = hasher.lock().unwrap_or_else(PoisonError::into_inner);
            match &next {
                Poll::Ready(Some(Ok(chunk))) => hasher.update(chunk),
                Poll::Ready(None) => hasher.has_ended = true,
                Poll::Ready(Some(Err(_))) | Poll::Pending => {}
            }
            next
        }))
    }

    pub(crate) fn digest(&self) -> Digest {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).digest()
    }
}

#[derive(Default)]
struct Hasher {
    /// The hash of the previous block, if there is one, followed by the bytes since then.
    block: Vec<u8>,
    length: u64,
    has_ended: bool,
}

impl Hasher {
    fn update(&mut self, mut bytes: &[u8]) {
        self.length += bytes.len() as u64;
        while let Some((head, rest)) = bytes.split_at_checked(BLOCK - self.block.len()) {
            self.block.extend_from_slice(head);
            let hash = Fingerprint::of(&self.block);
            self.block.clear();
            self.block.extend_from_slice(hash.as_bytes());
            bytes = rest;
        }
        self.block.extend_from_slice(bytes);
    }

    fn digest(&self) -> Digest {
        Digest {
            length: self.length + u64::from(self.has_ended),
            hash: Fingerprint::of([&self.block[..], &self.length.to_be_bytes()].concat()),
        }
    }
}
