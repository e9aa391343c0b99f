//! Downloads of payloads and of NDJSON message exports. They are sent as attachments, so browsers never render them.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use inbox_core::{MessageId, Pending, Result, Scan, Upkeep};

use crate::app::App;
use crate::change::Target;
use crate::filter::Filter;
use crate::message::MessageQuery;
use crate::patience::with_long_timeout;
use crate::problem::Problem;

const BYTES: &str = "application/octet-stream";

pub(crate) async fn payload<S: Upkeep + Pending>(
    State(app): State<Arc<App<S>>>,
    Query(query): Query<MessageQuery>,
) -> Result<Response, Problem> {
    let message = query.pending(&app).await?.message;
    Ok(file(&message.id.to_string(), BYTES, message.payload.into()))
}

/// Sends the payload as the broker delivered it, before any correction by an operator.
pub(crate) async fn original<S: Upkeep + Pending>(
    State(app): State<Arc<App<S>>>,
    Query(query): Query<MessageQuery>,
) -> Result<Response, Problem> {
    let pending = query.pending(&app).await?;
    let payload = pending.original_payload().unwrap_or(&pending.message.payload).to_vec();
    Ok(file(&format!("{}-original", pending.message.id), BYTES, payload.into()))
}

/// Streams the matching messages as NDJSON. If the store fails midway, the download is aborted, so a partial export
/// never looks complete.
pub(crate) async fn export<S: Upkeep + Pending>(
    State(app): State<Arc<App<S>>>,
    Query(query): Query<MessageQuery>,
    Query(filter): Query<Filter>,
) -> Result<Response, Problem> {
    let scan = app.inbox_for(&query.group)?.export(&filter.parse()?);
    // Fetch the first line before sending headers, so that an early failure can still return an error page.
    let body = match next_line(scan).await? {
        Some((first, scan)) => Body::from_stream(stream::iter([Ok(first)]).chain(stream::try_unfold(scan, next_line))),
        None => Body::empty(),
    };
    Ok(messages_file(body))
}

/// Streams the selected messages like [`export`]. Leaves out messages that are no longer in the state that was shown.
pub(crate) async fn export_selected<S: Upkeep + Pending>(
    State(app): State<Arc<App<S>>>,
    target: Target,
) -> Result<Response, Problem> {
    let inbox = app.inbox_for(&target.group)?;
    let ids: Vec<MessageId> = target.select(&app, &inbox).await?.ids();
    let lines = stream::iter(ids).then(move |id| {
        let inbox = inbox.clone();
        async move {
            let message = with_long_timeout(inbox.find_pending(id)).await;
            message.map(|message| message.map(|message| message.to_json() + "\n").unwrap_or_default())
        }
    });
    Ok(messages_file(Body::from_stream(lines)))
}

fn messages_file(body: Body) -> Response {
    file("messages.ndjson", "application/x-ndjson", body)
}

async fn next_line<S: Pending>(mut scan: Scan<S>) -> Result<Option<(String, Scan<S>)>> {
    let message = with_long_timeout(scan.next()).await?;
    Ok(message.map(|message| (message.to_json() + "\n", scan)))
}

fn file(name: &str, content_type: &str, body: Body) -> Response {
    let attachment = format!("attachment; filename=\"{name}\"");
    (
        [
            (header::CONTENT_TYPE, content_type),
            (header::CONTENT_DISPOSITION, &attachment),
        ],
        body,
    )
        .into_response()
}
