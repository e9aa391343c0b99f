//! [`StreamMonitor`] periodically checks the settings of the streams in use, and warns about those that drop messages.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::Context;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tracing::Instrument;

use crate::connection::{API_TIMEOUT, other_domain};
use crate::settings;

/// Interval between checks of a stream's settings.
const INTERVAL: Duration = Duration::from_secs(60);

/// Interval between checks if none has ever succeeded, which usually means a missing permission. It is long because the
/// server logs every forbidden request.
const DENIED_INTERVAL: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, Default)]
pub(crate) struct StreamMonitor(Arc<Mutex<HashMap<String, Stream>>>);

#[derive(Debug)]
struct Stream {
    next_check: Instant,
    /// Whether a stream info request through the application's JetStream context has ever succeeded. If not, the stream
    /// may be behind a leaf node, where our messages reach it but those requests do not.
    is_local: bool,
    /// The warnings from the last successful check, or `None` if no check has succeeded yet.
    warnings: Option<HashSet<settings::StreamRisk>>,
}

impl StreamMonitor {
    /// Records that a stream is in use, and checks its settings if a check is due. The check runs in a background task,
    /// because the server never responds if the user lacks permission. Returns the task's handle for a stream's first
    /// check only.
    pub(crate) fn record(&self, context: &Context, name: &str, domain: &str) -> Option<JoinHandle<()>> {
        let now = Instant::now();
        let mut streams = self.0.lock();
        let is_first = match streams.get_mut(name) {
            Some(stream) if now < stream.next_check => return None,
            Some(stream) => {
                stream.next_check = now + stream.warnings.as_ref().map_or(DENIED_INTERVAL, |_| INTERVAL);
                false
            }
            None => {
                let stream = Stream {
                    next_check: now + INTERVAL,
                    is_local: false,
                    warnings: None,
                };
                streams.insert(name.into(), stream);
                true
            }
        };
        drop(streams);
        let check = self.clone().check(context.clone(), name.into(), domain.into());
        let task = tokio::spawn(check.in_current_span());
        is_first.then_some(task)
    }

    /// Returns the streams for which no info request through the application's JetStream context has succeeded. They
    /// may be behind a leaf node, where our messages reach them but those requests do not.
    pub(crate) fn possibly_remote(&self) -> HashSet<String> {
        let streams = self.0.lock();
        let remote = streams.iter().filter(|(_, stream)| !stream.is_local);
        remote.map(|(name, _)| name.clone()).collect()
    }

    async fn check(self, context: Context, name: String, domain: String) {
        let mut info = stream_info(&context, &name).await;
        let is_local = info.is_some();
        if let (None, Some(remote)) = (&info, other_domain(&context, &domain)) {
            info = stream_info(&remote, &name).await;
        }
        let mut streams = self.0.lock();
        let Some(stream) = streams.get_mut(&name) else { return };
        stream.is_local |= is_local;
        let Some(info) = info else {
            if stream.warnings.is_none() {
                tracing::warn!(
                    code = "jetstream_settings_unchecked",
                    stream = name,
                    help = format!("Allow this user to publish to $JS.API.STREAM.INFO.{name}"),
                    "could not read the JetStream stream's settings, so settings that drop messages would go unnoticed"
                );
            }
            return;
        };
        let earlier = stream.warnings.replace(settings::stream_warnings(&info).collect());
        for warning in settings::stream_warnings(&info) {
            if earlier.as_ref().is_none_or(|earlier| !earlier.contains(&warning)) {
                warning.warn(&name);
            }
        }
        tracing::debug!(stream = name, "checked the stream's settings");
    }
}

pub(crate) async fn stream_info(context: &Context, name: &str) -> Option<Value> {
    let subject = format!("STREAM.INFO.{name}");
    let request = json!({});
    let info: Value = timeout(API_TIMEOUT, context.request(subject, &request))
        .await
        .ok()?
        .ok()?;
    info["config"].is_object().then_some(info)
}
