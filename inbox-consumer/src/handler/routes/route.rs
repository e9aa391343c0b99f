//! [`Route`]: which messages a handler gets, in which order, and under which policy.

use std::any::TypeId;
use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use inbox_core::input::matches_pattern;
use inbox_core::reading::CloudEvent;
use inbox_core::{BoxError, Message, Result, TypedMessage};

use super::Payload;
use super::candidate::Candidate;
use super::payload::{Decode, Decoder, Typed, Untyped};
use crate::broker::publisher::looks_enqueued;
use crate::engine::options::policy::Overrides;
use crate::engine::options::rate::Rate;
use crate::engine::options::tombstones::is_tombstone;
use crate::engine::options::{Selector, TypeHeaders};
use crate::handler::plan::GroupName;
use crate::json_field::Field;
use crate::stored_texts::RouteName;

/// Reads an ordering key. Returns `None` if the payload cannot be decoded, or if a tombstone lacks the key.
pub(super) type KeyFn = Selector<Option<String>>;

pub(super) fn key_fn<P: Payload, K: ToString>(key: impl Fn(P) -> K + Send + Sync + 'static) -> KeyFn {
    key_fn_with(P::decode, key)
}

fn key_fn_with<P: 'static, K: ToString>(
    decode: fn(&Message) -> Result<P, BoxError>,
    key: impl Fn(P) -> K + Send + Sync + 'static,
) -> KeyFn {
    let read = move |message: &Message| Some(key(decode(message).ok()?).to_string());
    without_placeholders(Selector(Arc::new(read)), TypeId::of::<P>())
}

/// Drops the key that `read` makes up for a tombstone. `Option`, `String` and Protobuf all decode a missing payload, so
/// the function returns a default such as "0", the same one as for a tombstone without a key, subject or headers.
fn without_placeholders(read: KeyFn, payload: TypeId) -> KeyFn {
    // A function of these types may return a constant on purpose, or rely on a header that a blank tombstone lacks.
    let decodes_payload = payload != TypeId::of::<()>() && payload != TypeId::of::<Message>();
    Selector(Arc::new(move |message| {
        let key = read.0(message)?;
        let is_default = || {
            let mut blank = Message::new(message.id, []);
            blank.headers.push(Message::TOMBSTONE_HEADER, "true");
            read.0(&blank).is_some_and(|default| default == key)
        };
        let is_placeholder = is_tombstone(message) && (key.is_empty() || (decodes_payload && is_default()));
        (!is_placeholder).then_some(key)
    }))
}

/// Specifies which messages a handler receives, in which order, and under which policy. A plain string converts to
/// [`Route::subject`]. `T` is the message's type if the route comes from [`Route::of`].
///
/// ```
/// use inbox_consumer::Route;
///
/// let all_countries = Route::subject("orders.*.created");
/// let by_type = Route::cloud_event("com.example.order.paid").in_order_of(|customer: String| customer);
/// let at_once = Route::header("Type", "PageViewed").unordered();
/// let slow = Route::subject("videos.convert").concurrency(2).attempts(3);
/// ```
#[derive(Debug, Clone)]
#[must_use = "a route does nothing until it has a handler"]
pub struct Route<T = Untyped> {
    matcher: Matcher,
    pub(super) ordering: Ordering,
    pub(super) overrides: Overrides,
    pub(super) concurrency: Option<usize>,
    pub(super) rate: Option<Rate>,
    /// The name under which routes share a rate limit, if this route's limit is shared.
    pub(super) limit_name: Option<String>,
    pub(super) has_step: bool,
    pub(super) is_step_only: bool,
    pub(super) has_failure_handler: bool,
    /// Whether we have warned that this route receives whole CloudEvent envelopes.
    has_warned: Arc<AtomicBool>,
    /// Whether we have warned that an earlier route intercepts messages with this route's subject.
    has_warned_shadowed: Arc<AtomicBool>,
    message_type: PhantomData<fn() -> T>,
}

/// A route whose handler or step can take `P`: a subject or a [`Route`] for any [`Payload`], and [`Route::of`] for its
/// own type.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a route for a handler that takes `{P}`",
    note = "for a `TypedMessage`, pass `Route::of::<{P}>()`; for a `Payload`, pass a subject or another `Route`"
)]
pub trait RouteFor<P> {
    #[doc(hidden)]
    fn into_parts(self) -> (Route, Decoder<P>);
}

impl<R: Into<Route>, P: Payload> RouteFor<P> for R {
    fn into_parts(self) -> (Route, Decoder<P>) {
        (self.into(), <P as Decode<Untyped>>::DECODER)
    }
}

impl<T: TypedMessage> RouteFor<T> for Route<T> {
    fn into_parts(self) -> (Route, Decoder<T>) {
        (self.cast(), <T as Decode<Typed>>::DECODER)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Matcher {
    Subject(String),
    Pattern(String),
    Header { name: String, value: String },
    Field { field: Field, value: String },
    CloudEvent(String),
}

#[derive(Debug, Clone)]
pub(super) enum Ordering {
    Inherit,
    None,
    By(KeyFn),
}

impl Route {
    /// Matches the subject of a [`TypedMessage`]. The route's handler or step takes a `T`, and any other does not
    /// compile.
    ///
    /// ```
    /// use inbox_consumer::{Route, Routes};
    /// use inbox_core::{BoxError, MemoryTx, TypedMessage};
    ///
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Charge { cents: u64 }
    ///
    /// impl TypedMessage for Charge {
    ///     const SUBJECT: &str = "cards.charge";
    /// }
    ///
    /// async fn charge(tx: &mut MemoryTx<u64>, job: Charge) -> Result<(), BoxError> {
    ///     tx.apply(move |total| *total += job.cents);
    ///     Ok(())
    /// }
    ///
    /// let routes = Routes::new(()).on(Route::of::<Charge>().attempts(3), charge);
    /// ```
    pub fn of<T: TypedMessage>() -> Route<T> {
        Self::exactly(T::SUBJECT).cast()
    }

    /// Matches the subject, topic or routing key. In a dot-separated pattern, `*` matches exactly one segment, and a
    /// trailing `>` matches one or more.
    pub fn subject(pattern: impl Into<String>) -> Self {
        let pattern = pattern.into();
        Self::new(if pattern.contains(['*', '>']) {
            Matcher::Pattern(pattern)
        } else {
            Matcher::Subject(pattern)
        })
    }

    /// Matches messages whose header has this value. Both are case-sensitive.
    ///
    /// Two messages with different values in this header are not duplicates. If they share an id, the second
    /// [becomes a dead letter](crate::Consumer::ignore_payloads).
    pub fn header(name: impl Into<String>, value: impl Into<String>) -> Self {
        Self::new(Matcher::Header {
            name: name.into(),
            value: value.into(),
        })
    }

    /// Matches messages whose JSON payload has `value` in `field`. The handler receives the whole payload.
    ///
    /// `field` is a top-level key, or a [JSON Pointer](https://www.rfc-editor.org/rfc/rfc6901) if it begins with `/`.
    /// Keys and values are case-sensitive. Numbers and booleans are compared as the producer wrote them, and `null`
    /// matches nothing.
    ///
    /// This route ignores the subject, so it can also match timers and enqueued messages that you meant for a subject
    /// route. The first matching route wins, so **put those subject routes first**. The consumer warns once if a later
    /// subject route loses such a message to this route, unless the later route is the catch-all `">"`. Routes that
    /// match on a header or a CloudEvent type behave in the same way.
    ///
    /// ```
    /// # use inbox_consumer::{Route, Routes};
    /// # async fn book(_: &mut (), (): ()) -> Result<(), inbox_core::BoxError> { Ok(()) }
    /// # let send_receipt = book;
    /// let routes = Routes::new(())
    ///     .on("receipt", send_receipt) // for a timer that `book` sets, with the event as its payload
    ///     .on(Route::json_field("type", "invoice.paid"), book)
    ///     .ignore(Route::json_field("/detail/state", "stopped"));
    /// ```
    pub fn json_field(field: impl Into<String>, value: impl Into<String>) -> Self {
        Self::new(Matcher::Field {
            field: Field::new(field.into()),
            value: value.into(),
        })
    }

    /// Matches CloudEvents of this type, in any broker's binary mode or in structured JSON mode.
    ///
    /// The route's functions, and any [middleware](super::Routes::around), always receive the event in binary mode. The
    /// payload is then the event's `data` or its decoded `data_base64`, and [`Message::cloud_event_attribute`] returns
    /// the attributes. The store keeps the message as the broker delivered it.
    ///
    /// Other kinds of routes receive the whole envelope of a structured event, and warn about that once.
    pub fn cloud_event(event_type: impl Into<String>) -> Self {
        Self::new(Matcher::CloudEvent(event_type.into()))
    }

    /// Derives the [ordering key](crate::Consumer::in_order_of) of this route's messages from their payload.
    ///
    /// This overrides the [shared key function](super::Routes::in_order_of) and the consumer's. Messages with equal
    /// keys are ordered together, even across routes. Enqueued messages keep the key that they were enqueued with.
    ///
    /// On Kafka, if a topic's messages can reach this route, those that reach a route without a key function are
    /// ordered by their Kafka key without the topic. A [tombstone](Message::is_tombstone) then waits for both kinds.
    pub fn in_order_of<P: Payload, K: ToString>(mut self, key: impl Fn(P) -> K + Send + Sync + 'static) -> Self {
        self.ordering = Ordering::By(key_fn(key));
        self
    }
}

impl<T: TypedMessage> Route<T> {
    /// Derives the [ordering key](crate::Consumer::in_order_of) of this route's messages from their value, as the
    /// method of an untyped route does. Enqueued messages keep the key that they were enqueued with.
    pub fn in_order_of<K: ToString>(mut self, key: impl Fn(T) -> K + Send + Sync + 'static) -> Self {
        self.ordering = Ordering::By(key_fn_with(T::decode_payload, key));
        self
    }
}

impl<T> Route<T> {
    /// Gives this route's messages no ordering key, even if the consumer or the broker has one.
    pub fn unordered(mut self) -> Self {
        self.ordering = Ordering::None;
        self
    }

    /// Replaces the consumer's [attempts](crate::Consumer::attempts) for this route. Zero counts as one.
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.overrides.attempts = Some(NonZeroU32::new(attempts).unwrap_or(NonZeroU32::MIN));
        self
    }

    /// Replaces the consumer's [backoff](crate::Consumer::backoff) for this route.
    pub const fn backoff(mut self, first: Duration, longest: Duration) -> Self {
        self.overrides.backoff = Some((first, longest));
        self
    }

    /// Replaces the consumer's [handler timeout](crate::Consumer::handler_timeout) for this route. It also applies to
    /// the route's [step](super::Routes::on_prepared), the optional function that runs before the transaction.
    pub const fn handler_timeout(mut self, timeout: Duration) -> Self {
        self.overrides.handler_timeout = Some(timeout);
        self
    }

    /// Limits how many of this route's messages run concurrently in one process.
    ///
    /// A message counts as running until its transaction commits. That includes the time in the route's
    /// [step](super::Routes::on_prepared), the optional function that runs before the transaction.
    ///
    /// Zero counts as one. Give the consumer a higher [concurrency](crate::Consumer::concurrency), so that workers
    /// remain for other routes.
    ///
    /// Messages over the limit wait as they do under a [rate limit](Self::rate_limit): they use no attempt or worker,
    /// and block only later messages with their ordering key. The route's messages are never batched.
    pub fn concurrency(mut self, messages: usize) -> Self {
        self.concurrency = Some(messages.max(1));
        self
    }

    /// Runs this route at most `runs` times per `period`, across all processes of the group. Retries count toward the
    /// limit.
    ///
    /// If the route has a [step](super::Routes::on_prepared), a function that runs before the transaction, the limit
    /// controls when the step starts. Otherwise, the limit applies to the handler, although several handlers can start
    /// together if the database has delayed their transactions.
    ///
    /// Runs are spread evenly, so 600 per minute means ten per second. In any time window, the number of runs exceeds
    /// the rate by at most 0.3 seconds' worth of runs, plus one.
    ///
    /// A throttled message uses no attempt or worker, and blocks only later messages with its ordering key. It waits in
    /// the process for up to about a second, and otherwise in the store until the limit has capacity. A handler can
    /// suspend the whole route with [`Error::hold_back`](inbox_core::Error::hold_back).
    ///
    /// This requires a store with [checkpoints](inbox_core::Checkpoints). The consumer fails to start if the
    /// checkpoints table is missing, or if the rate is not between one per year and a million per second.
    pub const fn rate_limit(mut self, runs: u32, period: Duration) -> Self {
        self.rate = Some(Rate { runs, period });
        self
    }

    /// Like [`rate_limit`](Self::rate_limit), but all of the group's routes with the same `name` share one limit.
    ///
    /// [`Error::hold_back`](inbox_core::Error::hold_back) suspends all of these routes. The consumer fails to start if
    /// they specify different rates.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use inbox_consumer::Route;
    /// let to_carrier = |subject| Route::subject(subject).shared_rate_limit("carrier", 100, Duration::from_secs(1));
    /// let (labels, pickups) = (to_carrier("labels.print"), to_carrier("pickups.order"));
    /// ```
    pub fn shared_rate_limit(mut self, name: impl Into<String>, runs: u32, period: Duration) -> Self {
        self.limit_name = Some(name.into());
        self.rate_limit(runs, period)
    }

    fn cast<U>(self) -> Route<U> {
        Route {
            matcher: self.matcher,
            ordering: self.ordering,
            overrides: self.overrides,
            concurrency: self.concurrency,
            rate: self.rate,
            limit_name: self.limit_name,
            has_step: self.has_step,
            is_step_only: self.is_step_only,
            has_failure_handler: self.has_failure_handler,
            has_warned: self.has_warned,
            has_warned_shadowed: self.has_warned_shadowed,
            message_type: PhantomData,
        }
    }
}

impl Route {
    /// Matches this subject, even if it looks like a pattern.
    pub(super) fn exactly(subject: &str) -> Self {
        Self::new(Matcher::Subject(subject.into()))
    }

    fn new(matcher: Matcher) -> Self {
        Self {
            matcher,
            ordering: Ordering::Inherit,
            overrides: Overrides::default(),
            concurrency: None,
            rate: None,
            limit_name: None,
            has_step: false,
            is_step_only: false,
            has_failure_handler: false,
            has_warned: Arc::default(),
            has_warned_shadowed: Arc::default(),
            message_type: PhantomData,
        }
    }

    pub(super) fn name(&self) -> RouteName {
        match &self.matcher {
            Matcher::Subject(subject) | Matcher::Pattern(subject) => RouteName::subject(subject),
            Matcher::Header { name, value } => RouteName::header(name, value),
            Matcher::Field { field, value } => RouteName::field(&field.name, value),
            Matcher::CloudEvent(event_type) => RouteName::cloud_event(event_type),
        }
    }

    pub(super) fn matches(&self, candidate: &Candidate<'_>) -> bool {
        let message = candidate.message;
        match &self.matcher {
            Matcher::Subject(subject) => *subject == message.subject,
            Matcher::Pattern(pattern) => matches_pattern(pattern, &message.subject),
            Matcher::Header { name, value } => message.headers.get(name) == Some(value),
            Matcher::Field { field, value } => candidate.field(field).as_ref() == Some(value),
            Matcher::CloudEvent(event_type) => candidate.event().is_some_and(|event| event.has_type(event_type)),
        }
    }

    /// Returns whether the message has the header, field or CloudEvent type that this route matches on, whatever its
    /// value.
    pub(super) fn has_value(&self, candidate: &Candidate<'_>) -> bool {
        match &self.matcher {
            Matcher::Subject(_) | Matcher::Pattern(_) => true,
            Matcher::Header { name, .. } => candidate.message.headers.get(name).is_some(),
            Matcher::Field { field, .. } => candidate.field(field).is_some(),
            Matcher::CloudEvent(_) => candidate.event().is_some(),
        }
    }

    /// Returns the message to pass to this route's functions. A CloudEvent route gets the unwrapped event, and any
    /// other route gets the message unchanged.
    pub(super) fn read<'m>(&self, candidate: &Candidate<'m>, group: &GroupName) -> Result<Cow<'m, Message>> {
        if self.is_for_cloud_events() {
            return candidate.unwrapped();
        }
        let (message, has_warned) = (candidate.message, &self.has_warned);
        if !has_warned.load(Relaxed) && CloudEvent::is_structured(message) && !has_warned.swap(true, Relaxed) {
            tracing::warn!(
                code = "cloud_event_not_unwrapped",
                group = group.get(), message_id = message.original_id, route = %self,
                help = "Ask the developers whether the handler in `route` expects the CloudEvent envelope. If not, \
                        they should register it with `Route::cloud_event`, and check the data that it has written. \
                        Logged once per handler.",
                "a handler receives a whole CloudEvent instead of its data, so it may read the wrong fields, such as \
                 `id`"
            );
        }
        Ok(Cow::Borrowed(message))
    }

    /// Warns once if this route has matched an enqueued message that was probably meant for one of the `later` routes.
    ///
    /// For example, this route matches on a JSON field, and its handler enqueues the same payload under the subject
    /// `receipt`. The new message matches this route again and never reaches the `receipt` route, so the handler runs
    /// in an endless loop.
    pub(super) fn warn_if_shadowing(
        &self,
        mut later: &mut dyn Iterator<Item = &Self>,
        candidate: &Candidate<'_>,
        group: &GroupName,
    ) {
        if self.subject_pattern().is_some() || !looks_enqueued(candidate.message) {
            return;
        }
        let is_intended =
            |route: &&Self| route.subject_pattern().is_some_and(|pattern| pattern != ">") && route.matches(candidate);
        let Some(shadowed) = (&mut later).find(is_intended) else {
            return;
        };
        if !shadowed.has_warned_shadowed.swap(true, Relaxed) {
            tracing::warn!(
                code = "route_shadowed",
                group = group.get(), message_id = candidate.message.original_id, route = %self, later_route = %shadowed,
                help = "The handler in `route` gets it instead of the one in `later_route`. Ask the developers if that \
                        is intended. If not, they should register `later_route` first, and check the data that the \
                        wrong handler wrote. Logged once per handler.",
                "a background job or timer may reach the wrong handler, because an earlier handler's rule also matches \
                 its content"
            );
        }
    }

    pub(super) fn subject_pattern(&self) -> Option<&str> {
        match &self.matcher {
            Matcher::Subject(pattern) | Matcher::Pattern(pattern) => Some(pattern),
            _ => None,
        }
    }

    pub(super) const fn is_for_cloud_events(&self) -> bool {
        matches!(self.matcher, Matcher::CloudEvent(_))
    }

    /// Describes the message's value for the header or field that this route matches on, for error messages.
    pub(super) fn facts(&self, candidate: &Candidate<'_>) -> Vec<String> {
        match &self.matcher {
            Matcher::Header { name, .. } => candidate.describe_headers(name),
            Matcher::Field { field, .. } => vec![candidate.describe_field(field)],
            _ => Vec::new(),
        }
    }

    /// Returns whether this route matches every message that `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (&self.matcher, &other.matcher) {
            (Matcher::Pattern(wide), Matcher::Subject(subject)) => matches_pattern(wide, subject),
            (Matcher::Pattern(wide), Matcher::Pattern(narrow)) => {
                matches_pattern(wide, narrow) && (wide.ends_with('>') || !narrow.ends_with('>'))
            }
            (own, other) => own == other,
        }
    }

    pub(super) fn config_error(&self) -> Option<String> {
        let Matcher::Pattern(pattern) = &self.matcher else {
            return None;
        };
        let fixed = if pattern == ">" {
            ""
        } else {
            pattern.strip_suffix(".>").unwrap_or(pattern)
        };
        let is_wrong = fixed.split('.').any(|part| part != "*" && part.contains(['*', '>']));
        is_wrong.then(|| {
            format!("the route {self} is invalid; write `*` alone between dots, and `>` alone after the last dot")
        })
    }
}

/// Returns the headers that `routes` match on. Ignored routes count, because an ignored message leaves a record too.
pub(super) fn type_headers(routes: &[(Route, bool)]) -> TypeHeaders {
    let mut headers = TypeHeaders::default();
    for (route, _) in routes {
        match &route.matcher {
            Matcher::Header { name, .. } => headers.names.extend([name.clone()]),
            Matcher::CloudEvent(_) => headers.has_cloud_events = true,
            Matcher::Subject(_) | Matcher::Pattern(_) | Matcher::Field { .. } => {}
        }
    }
    headers
}

impl From<&str> for Route {
    fn from(pattern: &str) -> Self {
        Self::subject(pattern)
    }
}

impl From<String> for Route {
    fn from(pattern: String) -> Self {
        Self::subject(pattern)
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name().as_str())
    }
}
