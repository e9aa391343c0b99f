//! [`StreamMonitor`]: reads the settings of the streams in use, and warns of those that drop messages.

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

/// The time between two looks at a stream.
const INTERVAL: Duration = Duration::from_secs(60);

/// The time between two looks if none has succeeded yet. It is long, because the server logs each request that the user
/// may not send.
const DENIED_INTERVAL: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, Default)]
pub(crate) struct StreamMonitor(Arc<Mutex<HashMap<String, Stream>>>);

#[derive(Debug)]
struct Stream {
    next_check: Instant,
    /// Whether the JetStream of the context has described it.
    is_local: bool,
    /// The warnings of the last look that succeeded.
    warnings: Option<HashSet<&'static str>>,
}

impl StreamMonitor {
    /// Notes that a stream is in use, and looks at it in a task if that is due. The user may lack the permission, and
    /// then gets no answer. Returns the task of the first look.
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

    /// Returns the streams that may belong to another JetStream than that of the context.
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
                    stream = name,
                    "cannot check whether the stream drops messages; allow this user to publish to \
                     $JS.API.STREAM.INFO.{name}"
                );
            }
            return;
        };
        let earlier = stream.warnings.replace(settings::stream_warnings(&info).collect());
        for warning in settings::stream_warnings(&info) {
            if earlier.as_ref().is_none_or(|earlier| !earlier.contains(warning)) {
                tracing::warn!(stream = name, "{warning}");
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
