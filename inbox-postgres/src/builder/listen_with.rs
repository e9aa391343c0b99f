//! Opens a separately configured connection for `LISTEN`, because deadpool-postgres discards the notifications that
//! arrive on its own connections.

use std::future::poll_fn;
use std::sync::Arc;

use deadpool_postgres::tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use deadpool_postgres::tokio_postgres::{AsyncMessage, Client, Config, Socket};
use inbox_core::{BoxError, Result, async_trait};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;

use super::Builder;
use crate::driver::{Listener, OpenListener};

impl Builder<deadpool_postgres::Pool> {
    /// Sets how to open the connection on which consumers listen for [notifications](Self::wakeups). Without this
    /// option they only poll, because deadpool-postgres discards notifications.
    ///
    /// Pass the same values as to the pool's `Manager`, or values that reach the same database without a pooler. The
    /// first call applies to all stores that share the pool.
    pub fn listen_with<T>(self, config: Config, tls: T) -> Self
    where
        T: MakeTlsConnect<Socket> + Clone + Send + Sync + 'static,
        T::Stream: Send,
        T::TlsConnect: Send,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        let opener = &self.spares.listener_opener;
        opener.get_or_init(|| Arc::new(Settings { config, tls }));
        self
    }
}

struct Settings<T> {
    config: Config,
    tls: T,
}

#[async_trait]
impl<T> OpenListener for Settings<T>
where
    T: MakeTlsConnect<Socket> + Clone + Send + Sync + 'static,
    T::Stream: Send,
    T::TlsConnect: Send,
    <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
{
    async fn open(&self) -> Result<Box<dyn Listener>, BoxError> {
        let (client, mut connection) = self.config.connect(self.tls.clone()).await?;
        let (sender, payloads) = unbounded_channel();
        let mut task = JoinSet::new();
        task.spawn(async move {
            while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
                if let AsyncMessage::Notification(notification) = message {
                    let _ = sender.send(notification.payload().to_owned());
                }
            }
        });
        Ok(Box::new(Listening {
            client,
            payloads,
            _task: task,
        }))
    }
}

struct Listening {
    client: Client,
    payloads: UnboundedReceiver<String>,
    /// The task that drives the connection. Dropping it closes the connection.
    _task: JoinSet<()>,
}

#[async_trait]
impl Listener for Listening {
    async fn run(&mut self, statement: &str) -> Result<(), BoxError> {
        Ok(self.client.batch_execute(statement).await?)
    }

    async fn next_payload(&mut self) -> Result<Option<String>, BoxError> {
        Ok(self.payloads.recv().await)
    }
}
