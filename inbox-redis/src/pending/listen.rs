//! Wakes consumers when another process has committed a due message.
//!
//! The scripts publish with `PUBLISH`, which also reaches replicas and all nodes of a cluster. So a listener need not
//! follow a failover or a moved hash slot, as long as its server answers.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::try_join_all;
use inbox_core::{ConsumerGroup, ErrorKind, Health, Result};
use parking_lot::Mutex;
use redis::aio::PubSubSink;
use redis::{RedisError, RedisResult, cmd};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::connection::Database;
use crate::error;
use crate::schema::lua;

/// Completes the message "could not ..".
const LISTEN: &str = "listen for new messages";

/// The shortest silence after which a listener tests its connection.
const MIN_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The listeners of each channel.
type Channels = Mutex<HashMap<String, watch::Sender<()>>>;

/// A store's subscriber. Locked while it connects, so that listeners that start together share one connection.
#[derive(Default)]
pub(crate) struct Listeners(tokio::sync::Mutex<Weak<Subscriber>>);

/// The connection that the listeners of a store share. It closes with the last of them.
struct Subscriber {
    sink: PubSubSink,
    /// Belongs to the reader, so that all listeners notice its end.
    channels: Weak<Channels>,
    reader: JoinHandle<()>,
}

impl Subscriber {
    /// Returns the store's subscriber, or a new one if that has ended.
    async fn of(listeners: &Listeners, db: &Database) -> RedisResult<Arc<Self>> {
        let mut current = listeners.0.lock().await;
        if let Some(subscriber) = current.upgrade().filter(|current| current.channels.strong_count() > 0) {
            return Ok(subscriber);
        }
        let connection = Box::pin(db.pool.locator.connect_subscriber()).await;
        let (sink, mut messages) = connection.map_err(error::into_connection_error)?.split();
        let channels = Arc::new(Channels::default());
        let subscriber = Arc::new(Self {
            sink,
            channels: Arc::downgrade(&channels),
            reader: tokio::spawn(async move {
                while let Some(message) = messages.next().await {
                    if let Some(listeners) = channels.lock().get(message.get_channel_name()) {
                        listeners.send_replace(());
                    }
                }
            }),
        });
        *current = Arc::downgrade(&subscriber);
        Ok(subscriber)
    }

    /// Calls `wake` for the messages of a channel, until the connection ends or the server refuses.
    async fn forward_notifications(
        &self,
        channel: &str,
        reply_timeout: Duration,
        wake: &(dyn Fn() + Sync),
    ) -> RedisResult<()> {
        let notifications = self.with_channels(|channels| channels.entry(channel.into()).or_default().subscribe());
        let mut notifications = notifications.ok_or_else(closed)?;
        self.subscribe(channel, reply_timeout).await?;
        wake();
        loop {
            match timeout(reply_timeout.max(MIN_KEEPALIVE_INTERVAL), notifications.changed()).await {
                Ok(Ok(())) => wake(),
                Ok(Err(_)) => return Err(closed()),
                // This tests the connection like `PING`, but needs no further permission.
                Err(_) => self.subscribe(channel, reply_timeout).await?,
            }
        }
    }

    /// Returns `None` if the reader has ended.
    fn with_channels<T>(&self, action: impl FnOnce(&mut HashMap<String, watch::Sender<()>>) -> T) -> Option<T> {
        self.channels.upgrade().map(|channels| action(&mut channels.lock()))
    }

    async fn unsubscribe_unused(&self) -> RedisResult<()> {
        let unused = self.with_channels(|channels| {
            let unused = channels.extract_if(|_, listeners| listeners.is_closed());
            unused.map(|(channel, _)| channel).collect::<Vec<_>>()
        });
        try_join_all(unused.iter().flatten().map(|channel| self.unsubscribe(channel))).await?;
        Ok(())
    }

    async fn unsubscribe(&self, channel: &str) -> RedisResult<()> {
        let mut sink = self.sink.clone();
        // A user who may not run this command only keeps the subscription.
        let _ = sink.unsubscribe(channel).await;
        // A new listener may have subscribed just before.
        if self.with_channels(|channels| channels.contains_key(channel)) == Some(true) {
            sink.subscribe(channel).await?;
        }
        Ok(())
    }

    /// Closes the connection for all listeners if the server does not answer. Also ends unused subscriptions.
    async fn subscribe(&self, channel: &str, reply_timeout: Duration) -> RedisResult<()> {
        let subscribe = async {
            self.sink.clone().subscribe(channel).await?;
            self.unsubscribe_unused().await
        };
        let result = timeout(reply_timeout, subscribe).await;
        result.unwrap_or_else(|_| {
            self.reader.abort();
            Err(error::timed_out())
        })
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

fn closed() -> RedisError {
    (redis::ErrorKind::Io, "the connection has ended").into()
}

impl Listeners {
    pub(crate) async fn listen(&self, db: &Database, group: &ConsumerGroup, wake: &(dyn Fn() + Sync)) -> Result<()> {
        let failed = |error| error::command_error(LISTEN, error);
        let subscriber = Subscriber::of(self, db).await.map_err(failed)?;
        let channel = db.keys.channel(group);
        match subscriber.forward_notifications(&channel, db.pool.timeout, wake).await {
            Err(expired) if error::is_auth_error(&expired) => {
                subscriber.reader.abort();
                Err(failed(closed()))
            }
            Err(refusal) if error::kind_of(&refusal) != ErrorKind::Unavailable => {
                // A proxy that cannot reach its server can answer with any error, but then refuses other commands too.
                let _: Option<String> = db.run(cmd("GET").arg(&db.keys.absent), LISTEN).await?;
                tracing::debug!(%group, %refusal, "the server rejects SUBSCRIBE, so consumers only poll");
                Ok(())
            }
            ended => ended.map_err(failed),
        }
    }
}

/// Warns if this user cannot send or receive wake-ups.
pub(crate) async fn check(db: &Database, health: &mut Health) -> Result<()> {
    let ask = db.script(lua!("wake", "may_wake"), &ConsumerGroup::new("check")?);
    if !db.call::<bool>(&ask, "check the permissions for channels").await? {
        health.warning(
            "the server rejects PUBLISH or SUBSCRIBE, so consumers find the messages of other processes only when they poll",
            format!("allow this user to run them on channels that start with `{}:`", db.keys.prefix),
        );
    }
    Ok(())
}
