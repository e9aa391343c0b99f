//! Reads the bodies of requests and responses, up to a limit.

use axum::body::{Body, Bytes, HttpBody};
use futures_util::{StreamExt, stream};
use tokio::time::{Instant, timeout_at};

/// The result of [`read`]. `whole` behaves like the body before it was read.
pub(crate) enum Read {
    Whole(Bytes),
    /// The body is too large or too slow.
    Partly {
        start: Bytes,
        whole: Body,
    },
    Failed {
        error: String,
        whole: Body,
    },
}

/// Reads a body if it has at most `limit` bytes, and ends before the deadline.
pub(crate) async fn read(body: Body, limit: usize, deadline: Option<Instant>) -> Read {
    let mut start = Vec::with_capacity(usize::try_from(body.size_hint().lower()).unwrap_or(limit).min(limit));
    let mut rest = body.into_data_stream();
    while start.len() <= limit {
        let next = match deadline {
            Some(deadline) => timeout_at(deadline, rest.next()).await,
            None => Ok(rest.next().await),
        };
        match next {
            Ok(Some(Ok(data))) => start.extend_from_slice(&data),
            Ok(None) => return Read::Whole(start.into()),
            Ok(Some(Err(error))) => {
                return Read::Failed {
                    error: error.to_string(),
                    whole: Body::from_stream(stream::iter([Ok(start), Err(error)])),
                };
            }
            Err(_late) => break,
        }
    }
    let start = Bytes::from(start);
    Read::Partly {
        start: start.slice(..limit.min(start.len())),
        whole: Body::from_stream(stream::iter([Ok(start)]).chain(rest)),
    }
}
