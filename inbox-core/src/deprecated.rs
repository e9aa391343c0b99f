//! Deprecated items, kept so that existing applications still compile. See the guide's *Upgrading* page.

#![allow(deprecated, reason = "these items use each other")]

use std::fmt;
use std::num::NonZeroU32;
use std::ops::{Deref, DerefMut};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::claim::Processed;
use crate::error::{BoxError, Error, ErrorKind, Result};
use crate::inbox::{Inbox, boxed};
use crate::message::{ConsumerGroup, Delivery, Fingerprint, Headers, Key, Lease, Message, MessageId};
use crate::outcome::Outcome;
use crate::store::types::{Health, PendingMessage, PendingState};
use crate::store::{Pending, Transactions};

impl Health {
    /// Returns `true` if the check found no fault.
    #[deprecated(note = "use `is_healthy`")]
    pub fn is_sound(&self) -> bool {
        self.is_healthy()
    }
}

impl Processed {
    /// Creates a record with this time.
    #[deprecated(note = "use `Processed::new`")]
    pub const fn at(at: SystemTime) -> Self {
        Self::new(Some(at), None)
    }

    /// Sets the record's fingerprint.
    #[deprecated(note = "use `Processed::new`")]
    #[must_use]
    pub const fn with_fingerprint(self, fingerprint: Option<Fingerprint>) -> Self {
        Self::new(self.at, fingerprint)
    }
}

/// Equivalent to [`Fingerprint::from_bytes`]: wraps the bytes without hashing them.
impl From<[u8; 16]> for Fingerprint {
    fn from(bytes: [u8; 16]) -> Self {
        Self::from_bytes(bytes)
    }
}

/// # Deprecated: leases and retries
impl<S: Transactions> Inbox<S> {
    /// Calls [`for_consumers::renew_during`](crate::for_consumers::renew_during).
    #[deprecated(note = "use `for_consumers::renew_during`")]
    pub async fn hold<T>(&self, leases: &[Lease], duration: Duration, work: impl Future<Output = T>) -> Option<T> {
        self.renew_during(leases, duration, work).await
    }

    /// Returns an inbox that also retries a transaction if `is_transient` returns `true` for the handler's error.
    #[deprecated(note = "return `Error::transient` from the handler")]
    pub fn retry_if<E, P: Fn(&E) -> bool>(&self, is_transient: P) -> RetryIf<'_, S, P> {
        RetryIf {
            inbox: self,
            is_transient,
        }
    }
}

/// The result of [`Inbox::retry_if`].
#[deprecated(note = "return `Error::transient` from the handler")]
pub struct RetryIf<'a, S, P> {
    inbox: &'a Inbox<S>,
    is_transient: P,
}

impl<S: Transactions, P> RetryIf<'_, S, P> {
    /// Calls [`Inbox::process`].
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Inbox::process`].
    pub async fn process<T, E, F>(&self, delivery: impl Into<Delivery>, handler: F) -> Result<Outcome<T>>
    where
        P: Fn(&E) -> bool,
        F: AsyncFnOnce(&mut S::Tx) -> Result<T, E> + Clone,
        E: Into<BoxError> + 'static,
    {
        let marking = async move |tx: &mut S::Tx| handler(tx).await.map_err(|error| self.mark(error));
        self.inbox.process(delivery, marking).await
    }

    /// Calls [`Inbox::process_batch`].
    #[must_use = "messages can fail; acknowledge each only if its outcome allows it"]
    pub async fn process_batch<M, D, E, F>(
        &self,
        messages: &[M],
        delivery_of: impl Fn(&M) -> D,
        handler: F,
    ) -> Vec<Result<Outcome<()>>>
    where
        D: TryInto<Delivery>,
        Error: From<D::Error>,
        P: Fn(&E) -> bool,
        F: AsyncFnOnce(&mut S::Tx, &[&M]) -> Result<(), E> + Clone,
        E: Into<BoxError> + 'static,
    {
        let marking = async move |tx: &mut S::Tx, new: &[&M]| handler(tx, new).await.map_err(|error| self.mark(error));
        self.inbox.process_batch(messages, delivery_of, marking).await
    }

    fn mark<E: Into<BoxError> + 'static>(&self, error: E) -> BoxError
    where
        P: Fn(&E) -> bool,
    {
        if (self.is_transient)(&error) {
            Error::transient(boxed(error)).into()
        } else {
            boxed(error)
        }
    }
}

impl<S, P> fmt::Debug for RetryIf<'_, S, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RetryIf").finish_non_exhaustive()
    }
}

/// A message that is no longer retried automatically.
#[deprecated(note = "use `PendingMessage`")]
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// Everything except the headers and the payload.
    pub info: DeadLetterInfo,
    /// The headers.
    pub headers: Headers,
    /// The payload.
    pub payload: Vec<u8>,
}

impl DeadLetter {
    /// Creates a dead letter from its parts.
    pub fn new(info: DeadLetterInfo, headers: Headers, payload: impl Into<Vec<u8>>) -> Self {
        let payload = payload.into();
        Self { info, headers, payload }
    }

    fn from_pending(pending: PendingMessage) -> Self {
        let info = DeadLetterInfo {
            key: pending.key(),
            state: DeadLetterState::Dead,
            subject: pending.message.subject,
            origin: pending.message.origin,
            error: pending.error,
            attempts: pending.message.attempt,
            published_at: pending.message.published_at,
            died_at: pending.created_at,
        };
        Self::new(info, pending.message.headers, pending.message.payload)
    }
}

/// A [`DeadLetter`] without its headers and payload.
#[deprecated(note = "use `PendingMessage`")]
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetterInfo {
    /// The consumer group and the message id.
    pub key: Key,
    /// Always [`Dead`](DeadLetterState::Dead).
    pub state: DeadLetterState,
    /// The subject, topic or routing key.
    pub subject: String,
    /// The message's position at the broker.
    pub origin: String,
    /// The error of the last attempt.
    pub error: String,
    /// The number of attempts.
    pub attempts: u32,
    /// When the message was published, by the broker's clock.
    pub published_at: Option<SystemTime>,
    /// When the message was saved in the store as a pending message, by the store's clock.
    pub died_at: SystemTime,
}

impl DeadLetterInfo {
    /// Creates a `DeadLetterInfo` with the given key and error, and all other fields empty.
    pub fn new(key: Key, error: impl Into<String>) -> Self {
        Self {
            key,
            state: DeadLetterState::Dead,
            subject: String::new(),
            origin: String::new(),
            error: error.into(),
            attempts: 0,
            published_at: None,
            died_at: SystemTime::UNIX_EPOCH,
        }
    }

    /// Returns this dead letter's position in the group's list, for use as a pagination cursor.
    pub const fn place(&self) -> DeadLetterPlace {
        DeadLetterPlace {
            died_at: self.died_at,
            id: self.key.id(),
        }
    }
}

/// The state of a [`DeadLetter`].
#[deprecated(note = "use `PendingState`")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DeadLetterState {
    /// No longer used. A message in its last attempt is [`Running`](PendingState::Running).
    OnTrial,
    /// The message is no longer retried automatically.
    Dead,
    /// No longer used. A retried message is [`Waiting`](PendingState::Waiting).
    PuttingBack,
}

impl DeadLetterState {
    /// Returns the name of the state.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::OnTrial => "on trial",
            Self::Dead => "dead",
            Self::PuttingBack => "putting back",
        }
    }

    /// Returns the state with this name.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Store`] if the name is unknown.
    pub fn from_text(text: &str) -> Result<Self> {
        [Self::OnTrial, Self::Dead, Self::PuttingBack]
            .into_iter()
            .find(|state| state.as_str() == text)
            .ok_or_else(|| {
                Error::new(
                    ErrorKind::Store,
                    format!("a dead letter has the unknown state {text:?}"),
                )
            })
    }
}

/// A position in a group's list of dead letters.
#[deprecated(note = "pass the last `PendingMessage` of a page to `Inbox::list_pending`")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeadLetterPlace {
    /// See [`DeadLetterInfo::died_at`].
    pub died_at: SystemTime,
    /// The message id.
    pub id: MessageId,
}

/// Reads and discards dead letters. Implemented automatically for every store that implements [`Pending`].
#[deprecated(note = "use `Pending`")]
#[async_trait]
pub trait DeadLetters: Pending {
    /// Returns a dead letter with its headers and payload.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::find_pending`].
    async fn find_dead_letter(&self, key: &Key) -> Result<Option<DeadLetter>> {
        let pending = self.find_pending(key).await?;
        let dead = pending.filter(|pending| pending.state == PendingState::Dead);
        Ok(dead.map(DeadLetter::from_pending))
    }

    /// Returns at most `limit` dead letters that follow the position `after`, oldest first.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::list_pending`].
    async fn list_dead_letters(
        &self,
        group: &ConsumerGroup,
        after: Option<DeadLetterPlace>,
        limit: NonZeroU32,
    ) -> Result<Vec<DeadLetterInfo>> {
        let after = after.map(|position| PendingMessage {
            created_at: position.died_at,
            ..PendingMessage::new(group.clone(), Message::new(position.id, []), PendingState::Dead)
        });
        let page = self
            .list_pending(group, Some(PendingState::Dead), after.as_ref(), limit.get())
            .await?;
        Ok(page
            .into_iter()
            .map(|dead| DeadLetter::from_pending(dead).info)
            .collect())
    }

    /// Discards a dead letter, or returns `false` if `key` has none. The payload stays in the store until it is purged.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::find_pending`] and [`Pending::discard`].
    async fn delete_dead_letter(&self, key: &Key) -> Result<bool> {
        // Check for a dead letter first, because `discard` also discards messages that are still waiting.
        Ok(self.find_dead_letter(key).await?.is_some() && self.discard(key).await?)
    }
}

impl<S: Pending + ?Sized> DeadLetters for S {}

/// # Deprecated: dead letters
impl<S: DeadLetters> Inbox<S> {
    /// Returns at most `limit` dead letters that follow the position `after`, oldest first.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::list_pending`].
    #[deprecated(note = "use `list_pending` with `PendingState::Dead`")]
    pub async fn dead_letters(&self, after: Option<DeadLetterPlace>, limit: NonZeroU32) -> Result<Vec<DeadLetterInfo>> {
        self.store().list_dead_letters(self.group(), after, limit).await
    }

    /// Returns a dead letter with its headers and payload.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::find_pending`].
    #[deprecated(note = "use `find_pending`")]
    pub async fn dead_letter(&self, id: MessageId) -> Result<Option<DeadLetter>> {
        self.store().find_dead_letter(&self.key(id)).await
    }

    /// Discards a dead letter. Returns `false` if there is no dead letter with this id.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`DeadLetters::delete_dead_letter`].
    #[deprecated(note = "use `discard`")]
    pub async fn delete_dead_letter(&self, id: MessageId) -> Result<bool> {
        self.store().delete_dead_letter(&self.key(id)).await
    }
}

/// An async mutex that hands its value to waiting tasks in FIFO order. Clones share the value and the queue.
#[deprecated(note = "use `tokio::sync::Mutex` with `tokio::time::timeout`")]
#[derive(Debug, Default)]
pub struct TurnQueue<T = ()> {
    value: Arc<Mutex<T>>,
    turns: Arc<AtomicU64>,
}

impl<T> TurnQueue<T> {
    /// Creates an empty queue for `value`.
    pub fn new(value: T) -> Self {
        Self {
            value: Arc::new(Mutex::new(value)),
            turns: Arc::default(),
        }
    }

    /// Waits for exclusive access to the value. The `timeout` restarts as long as other tasks keep getting their turns.
    /// Dropping the future gives up its position in the queue.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Busy`] if a single task holds the value for longer than `timeout`.
    pub async fn turn(&self, timeout: Duration) -> Result<Turn<T>> {
        let mut queued = pin!(Arc::clone(&self.value).lock_owned());
        loop {
            let turns_before = self.turns.load(Ordering::Relaxed);
            if let Ok(guard) = tokio::time::timeout(timeout, &mut queued).await {
                self.turns.fetch_add(1, Ordering::Relaxed);
                return Ok(Turn(guard));
            }
            if self.turns.load(Ordering::Relaxed) == turns_before {
                let message = format!("another transaction is open for more than {timeout:?}; keep transactions short");
                return Err(Error::new(ErrorKind::Busy, message));
            }
        }
    }
}

impl<T> Clone for TurnQueue<T> {
    fn clone(&self) -> Self {
        Self {
            value: Arc::clone(&self.value),
            turns: Arc::clone(&self.turns),
        }
    }
}

/// A guard that gives exclusive access to a [`TurnQueue`]'s value. Dropping it passes the value to the next task.
#[deprecated(note = "use `tokio::sync::OwnedMutexGuard`")]
#[derive(Debug)]
pub struct Turn<T = ()>(OwnedMutexGuard<T>);

impl<T> Deref for Turn<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Turn<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}
