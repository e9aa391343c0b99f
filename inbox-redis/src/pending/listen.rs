//! Uses pub/sub to wake consumers when another process stores a message that is ready to be processed.
//!
//! Our Lua scripts notify with `PUBLISH`, which Redis forwards to replicas and to all cluster nodes. A listener can
//! therefore stay on its server after a failover or hash slot migration, as long as that server responds.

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

/// The operation's description in "could not ..." error messages.
const LISTEN: &str = "listen for new messages";

/// The minimum time without notifications before a listener checks that its connection is still alive.
const MIN_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Maps each pub/sub channel name to the `watch` sender that wakes its listeners.
type Channels = Mutex<HashMap<String, watch::Sender<()>>>;

/// Holds a store's shared [`Subscriber`]. The lock is held while connecting, so that listeners that start concurrently
/// share one connection.
#[derive(Default)]
pub(crate) struct Listeners(tokio::sync::Mutex<Weak<Subscriber>>);

/// The pub/sub connection shared by a store's listeners. It closes when the last listener stops.
struct Subscriber {
    sink: PubSubSink,
    /// The `watch` senders that wake the listeners, by channel name. Only the `reader` task holds a strong reference.
    /// When the connection closes, that task exits and drops the senders, so every listener notices.
    channels: Weak<Channels>,
    reader: JoinHandle<()>,
}

impl Subscriber {
    /// Returns the store's shared subscriber, and connects a new one if there is none or its connection has closed.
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

    /// Subscribes to `channel`, and calls `wake` once subscribed and then on each notification. Runs until the
    /// connection closes or the server rejects the subscription.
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
                // Nothing has arrived for a while, so subscribe again to check that the connection is alive. `PING`
                // would need an additional ACL permission.
                Err(_) => self.subscribe(channel, reply_timeout).await?,
            }
        }
    }

    /// Runs `action` on the channel map. Returns `None` if the reader task has exited.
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
        // Ignore errors: if the ACL forbids `UNSUBSCRIBE`, we simply stay subscribed.
        let _ = sink.unsubscribe(channel).await;
        // A new listener may have subscribed to this channel just before we unsubscribed. If so, subscribe again.
        if self.with_channels(|channels| channels.contains_key(channel)) == Some(true) {
            sink.subscribe(channel).await?;
        }
        Ok(())
    }

    /// Subscribes to `channel`, and unsubscribes from channels that have no listeners left. On a timeout, closes the
    /// connection for all listeners.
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
                // Either the server forbids `SUBSCRIBE`, or a proxy cannot reach Redis. The error code cannot tell us
                // which, because a proxy may use any code. Test with a `GET`: if that fails too, return its error.
                let _: Option<String> = db.run(cmd("GET").arg(&db.keys.absent), LISTEN).await?;
                tracing::debug!(%group, %refusal, "the server rejects SUBSCRIBE, so consumers only poll");
                Ok(())
            }
            ended => ended.map_err(failed),
        }
    }
}

/// Adds a warning to `health` if the Redis user may not use the pub/sub channel that wakes consumers for new messages.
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
