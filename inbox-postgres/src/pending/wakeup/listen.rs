//! Receives notifications on one `LISTEN` connection per pool, which stays open while any consumer is listening.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{CHANNEL, Topic, with_timeout};
use crate::connection::{AnyPool, Spares};
use crate::driver::{Listener, OpenListener};

/// We ping the connection after this long without a notification. This also keeps firewalls from dropping it as idle.
const PING_AFTER: Duration = Duration::from_secs(10);

/// Multiplexes all `listen` calls on a pool onto one connection.
#[derive(Default)]
pub(crate) struct Listeners {
    session: Mutex<Weak<Session>>,
}

/// One `LISTEN` connection and its subscribers. Dropping the session closes the connection.
struct Session {
    subscribers: Arc<Subscribers>,
    state: watch::Receiver<State>,
    _task: JoinSet<()>,
}

/// The channels that wake subscribers, keyed by notification payload.
type Subscribers = Mutex<HashMap<String, watch::Sender<()>>>;

#[derive(Clone)]
enum State {
    Opening,
    Listening,
    /// Notifications can't be received, because the driver or a pooler doesn't deliver them, or because the pool is
    /// closed.
    Unsupported,
    Failed(Arc<Error>),
}

impl Listeners {
    pub(super) async fn listen(&self, spares: &Spares, topic: Topic, wake: &(dyn Fn() + Send + Sync)) -> Result<()> {
        const PROBLEM: &str = "cannot listen for new messages";
        let session = self.join(spares);
        let mut notified = session.subscribe(topic);
        let mut states = session.state.clone();
        loop {
            let state = states.borrow_and_update().clone();
            match state {
                State::Opening => {}
                State::Listening => wake(),
                State::Unsupported => return Ok(()),
                State::Failed(error) => return Err(Error::new(error.kind(), PROBLEM).with_source(error)),
            }
            tokio::select! {
                Ok(()) = notified.changed() => {}
                changed = states.changed() => {
                    changed.map_err(|stopped| Error::new(ErrorKind::Unavailable, PROBLEM).with_source(stopped))?;
                }
            }
        }
    }

    /// Returns the running session, or starts one.
    fn join(&self, spares: &Spares) -> Arc<Session> {
        let mut slot = self.session.lock();
        if let Some(session) = slot.upgrade().filter(|session| session.is_running()) {
            return session;
        }
        let (states, state) = watch::channel(State::Opening);
        let pool = Arc::clone(&spares.pool);
        let opener = spares.listener_opener.get().cloned();
        let subscribers = Arc::<Subscribers>::default();
        let mut task = JoinSet::new();
        let to_wake = Arc::clone(&subscribers);
        task.spawn(async move {
            let listen = async {
                match open(&*pool, opener).await {
                    Ok(Some(mut conn)) => {
                        states.send_replace(State::Listening);
                        State::Failed(Arc::new(receive(&*pool, &mut *conn, &to_wake).await))
                    }
                    Ok(None) => State::Unsupported,
                    Err(error) => State::Failed(Arc::new(error)),
                }
            };
            let last = tokio::select! {
                biased;
                () = closed(&*pool) => State::Unsupported,
                last = listen => last,
            };
            states.send_replace(last);
        });
        let session = Arc::new(Session {
            subscribers,
            state,
            _task: task,
        });
        *slot = Arc::downgrade(&session);
        session
    }
}

impl Session {
    fn is_running(&self) -> bool {
        self.state.has_changed().is_ok()
    }

    fn subscribe(&self, topic: Topic) -> watch::Receiver<()> {
        let mut subscribers = self.subscribers.lock();
        subscribers.retain(|_, sender| !sender.is_closed());
        let sender = subscribers.entry(topic.to_string());
        sender.or_insert_with(|| watch::Sender::new(())).subscribe()
    }
}

/// Completes soon after the application closes the pool. A consumer may still be running at that point, for example at
/// the end of a test, and its `LISTEN` connection would make `DROP DATABASE` fail.
async fn closed(pool: &dyn AnyPool) {
    while !pool.has_closed() {
        sleep(Duration::from_secs(1)).await;
    }
}

/// Opens a connection and runs `LISTEN` on it. Returns `None` if notifications aren't available.
async fn open(pool: &dyn AnyPool, opener: Option<Arc<dyn OpenListener>>) -> Result<Option<Box<dyn Listener>>> {
    let conn = match opener {
        Some(opener) => Some(with_timeout(pool, opener.open()).await?),
        None => with_timeout(pool, pool.open_listener()).await?,
    };
    let Some(mut conn) = conn else { return Ok(None) };
    if !gets_notifications(pool, &mut *conn).await? {
        tracing::info!("notifications do not arrive, as behind a pooler in transaction mode; consumers only poll");
        return Ok(None);
    }
    with_timeout(pool, conn.run(&format!("LISTEN {CHANNEL}"))).await?;
    Ok(Some(conn))
}

/// Tests whether notifications reach `conn`. They don't if it goes through a pooler in transaction mode.
///
/// The test uses a throwaway channel, because such a pooler would hand the listening session to other clients. With the
/// real channel, those clients would then receive all our notifications.
async fn gets_notifications(pool: &dyn AnyPool, conn: &mut dyn Listener) -> Result<bool> {
    let channel = format!("inbox_probe_{}", Uuid::new_v4().simple());
    let Some(mut other) = with_timeout(pool, pool.open_spare()).await? else {
        return Ok(false);
    };
    with_timeout(pool, conn.run(&format!("LISTEN {channel}"))).await?;
    with_timeout(pool, other.run(&format!("NOTIFY {channel}"))).await?;
    drop(other);
    let has_arrived = next(pool, conn, Duration::from_secs(2)).await?.is_some();
    // The two seconds above may have expired just because the server is slow. Without a pooler, the server always sends
    // the notification before its response to `UNLISTEN`, so one short wait afterwards settles the question.
    with_timeout(pool, conn.run(&format!("UNLISTEN {channel}"))).await?;
    Ok(has_arrived || next(pool, conn, Duration::from_millis(100)).await?.is_some())
}

/// Wakes subscribers until the connection fails.
async fn receive(pool: &dyn AnyPool, conn: &mut dyn Listener, subscribers: &Subscribers) -> Error {
    loop {
        match next(pool, conn, PING_AFTER).await {
            Ok(Some(payload)) => {
                if let Some(sender) = subscribers.lock().get(&payload) {
                    sender.send_replace(());
                }
            }
            Ok(None) => {
                if let Err(error) = with_timeout(pool, conn.run(&format!("LISTEN {CHANNEL}"))).await {
                    return error;
                }
            }
            Err(error) => return error,
        }
    }
}

/// Returns the payload of the next notification, or `None` if none arrives within `max_wait`.
async fn next(pool: &dyn AnyPool, conn: &mut dyn Listener, max_wait: Duration) -> Result<Option<String>> {
    match timeout(max_wait, conn.next_payload()).await {
        Ok(Ok(Some(payload))) => Ok(Some(payload)),
        Ok(Ok(None)) => Err(Error::new(ErrorKind::Unavailable, "the connection is lost")),
        Ok(Err(error)) => Err(pool.statement_error(error)),
        Err(_) => Ok(None),
    }
}
