//! [`LazyConnection`], a publisher connection that opens on first use and reconnects when necessary.

use std::sync::Arc;

use inbox_core::{Error, ErrorKind, Result};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::sender::Sender;
use crate::error::unavailable;

#[derive(Debug, Default)]
pub(super) struct LazyConnection(Mutex<State>);

#[derive(Debug, Default)]
enum State {
    #[default]
    Unused,
    Connected(Arc<Sender>),
    Failed(Error, Instant),
}

impl LazyConnection {
    /// Returns the current sender, and connects first if necessary. Concurrent callers share the result of a single
    /// connection attempt, including its error.
    pub(super) async fn sender(&self, connect: impl Future<Output = Result<Sender>>) -> Result<Arc<Sender>> {
        let requested_at = Instant::now();
        let mut state = self.0.lock().await;
        match &*state {
            State::Connected(sender) if sender.is_usable() => return Ok(Arc::clone(sender)),
            State::Failed(error, at) if *at > requested_at => return Err(error.clone()),
            _ => {}
        }
        let connected = connect.await.map(Arc::new).map_err(|error| match error.kind() {
            // The outbox would take `InvalidInput` to mean that the messages are invalid, and dead-letter them. Here
            // our configuration is at fault, so report an outage, which keeps the messages in the outbox.
            ErrorKind::InvalidInput => unavailable("the publisher's settings are invalid").with_source(error),
            _ => error,
        });
        *state = match &connected {
            Ok(sender) => State::Connected(Arc::clone(sender)),
            Err(error) => State::Failed(error.clone(), Instant::now()),
        };
        connected
    }
}
