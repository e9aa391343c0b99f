//! [`Route`]: which messages a handler gets, in which order, and under which policy.

use std::borrow::Cow;
use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use inbox_core::reading::CloudEvent;
use inbox_core::{Message, Result};

use super::Payload;
use super::candidate::Candidate;
use crate::broker::publisher::looks_enqueued;
use crate::engine::options::Selector;
use crate::engine::options::policy::Overrides;
use crate::engine::options::rate::Rate;
use crate::handler::plan::GroupName;
use crate::json_field::Field;
use crate::stored_texts::RouteName;

/// Reads an ordering key. Returns `None` if the payload cannot be decoded.
pub(super) type KeyFn = Selector<Option<String>>;

pub(super) fn key_fn<P: Payload, K: ToString>(key: impl Fn(P) -> K + Send + Sync + 'static) -> KeyFn {
    Selector(Arc::new(move |message| Some(key(P::decode(message).ok()?).to_string())))
}

/// Says which messages a handler gets, in which order, and under which policy. A plain text stands for [`Route::subject`].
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
pub struct Route {
    matcher: Matcher,
    pub(super) ordering: Ordering,
    pub(super) overrides: Overrides,
    pub(super) concurrency: Option<usize>,
    pub(super) rate: Option<Rate>,
    /// Set if other routes can share its rate limit.
    pub(super) limit_name: Option<String>,
    pub(super) has_step: bool,
    pub(super) is_step_only: bool,
    /// Whether the log has said that this route gets envelopes of CloudEvents.
    has_warned: Arc<AtomicBool>,
    /// Whether the log has said that an earlier route takes messages with this route's subject.
    has_warned_shadowed: Arc<AtomicBool>,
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
    /// Matches the subject, topic or routing key. Between dots, `*` stands for any one part. As the last part, `>` stands for
    /// one or more.
    pub fn subject(pattern: impl Into<String>) -> Self {
        let pattern = pattern.into();
        Self::new(if pattern.contains(['*', '>']) {
            Matcher::Pattern(pattern)
        } else {
            Matcher::Subject(pattern)
        })
    }

    /// Matches messages whose header has this value. Both are case-sensitive.
    pub fn header(name: impl Into<String>, value: impl Into<String>) -> Self {
        Self::new(Matcher::Header {
            name: name.into(),
            value: value.into(),
        })
    }

    /// Matches messages whose payload is JSON, and has this value in a field. The handler gets the whole payload.
    ///
    /// `field` is a name in the outermost object. If it begins with `/`, it is a
    /// [JSON Pointer](https://www.rfc-editor.org/rfc/rfc6901). Names and values are case-sensitive. A number or a boolean is
    /// compared as the producer wrote it, and `null` matches nothing.
    ///
    /// It also matches timers and enqueued messages, whatever their subject. **So put the routes for their subjects first.** If one
    /// comes later, other than `">"`, the consumer warns once. The same holds for routes by a header or a CloudEvent's type.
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

    /// Matches CloudEvents of this type, in the binary mode of any broker, and in structured mode with JSON.
    ///
    /// The route's functions and the wrappers get every event in binary mode: the payload is the event's `data`, or its decoded
    /// `data_base64`. [`Message::cloud_event_attribute`] returns the attributes. The store keeps what the broker has delivered.
    ///
    /// Other kinds of routes get the whole envelope of a structured event, and warn of that once.
    pub fn cloud_event(event_type: impl Into<String>) -> Self {
        Self::new(Matcher::CloudEvent(event_type.into()))
    }

    /// Takes the [ordering key](crate::Consumer::in_order_of) of this route's messages from their payload, instead of using the
    /// [shared one](super::Routes::in_order_of) or the consumer's. Equal keys of different routes are one key.
    ///
    /// Enqueued messages keep the key that they were given there.
    pub fn in_order_of<P: Payload, K: ToString>(mut self, key: impl Fn(P) -> K + Send + Sync + 'static) -> Self {
        self.ordering = Ordering::By(key_fn(key));
        self
    }

    /// Gives this route's messages no ordering key, even if the consumer has one.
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

    /// Replaces the consumer's [time limit](crate::Consumer::handler_timeout) for this route's step, and for its handler.
    pub const fn handler_timeout(mut self, timeout: Duration) -> Self {
        self.overrides.handler_timeout = Some(timeout);
        self
    }

    /// Runs at most this many of the route's messages at once in one process, from the step to the commit. Zero counts as one. Give
    /// the consumer a higher [concurrency](crate::Consumer::concurrency), so that other routes have workers left.
    ///
    /// Further messages wait as under a [rate limit](Self::rate_limit): they use no attempt and no worker, and hold up only later
    /// messages with their ordering key. Each message of the route runs in a batch of its own.
    pub fn concurrency(mut self, messages: usize) -> Self {
        self.concurrency = Some(messages.max(1));
        self
    }

    /// Begins at most `runs` of this route's step per `period`, in all processes of the group together. Retries count. Without a
    /// step, it limits the handler, but handlers that have waited for the database can then begin together.
    ///
    /// The runs are spread evenly, so 600 per minute are ten per second. No span of time has more runs than its share, plus a
    /// burst of what the limit allows in 0.3 seconds, plus one.
    ///
    /// A message that has to wait uses no attempt and no worker, and holds up only later messages with its ordering key. After
    /// about a second, it waits in the store, until the limit has room. A handler can stop the whole route with
    /// [`Error::hold_back`](inbox_core::Error::hold_back).
    ///
    /// This requires a store with [checkpoints](inbox_core::Checkpoints). The consumer refuses to start without their table, and
    /// unless the rate is from one per year to a million per second.
    pub const fn rate_limit(mut self, runs: u32, period: Duration) -> Self {
        self.rate = Some(Rate { runs, period });
        self
    }

    /// Like [`rate_limit`](Self::rate_limit), but all routes of the group that give the same `name` share the limit, and its holds.
    /// The consumer refuses to start if two of them have different rates.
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
            has_warned: Arc::default(),
            has_warned_shadowed: Arc::default(),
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

    /// Returns whether the message has any value in the place that this route compares.
    pub(super) fn has_value(&self, candidate: &Candidate<'_>) -> bool {
        match &self.matcher {
            Matcher::Subject(_) | Matcher::Pattern(_) => true,
            Matcher::Header { name, .. } => candidate.message.headers.get(name).is_some(),
            Matcher::Field { field, .. } => candidate.field(field).is_some(),
            Matcher::CloudEvent(_) => candidate.event().is_some(),
        }
    }

    /// Returns a message that matches as the functions of this route get it.
    pub(super) fn read<'m>(&self, candidate: &Candidate<'m>, group: &GroupName) -> Result<Cow<'m, Message>> {
        if self.is_for_cloud_events() {
            return candidate.unwrapped();
        }
        let (message, has_warned) = (candidate.message, &self.has_warned);
        if !has_warned.load(Relaxed) && CloudEvent::is_structured(message) && !has_warned.swap(true, Relaxed) {
            tracing::warn!(
                group = group.get(), message_id = message.original_id, route = %self,
                "this route gets the whole envelope of a CloudEvent, whose fields such as `id` are not those of its data; \
                 to get the data, use `Route::cloud_event`"
            );
        }
        Ok(Cow::Borrowed(message))
    }

    /// Warns if this route takes a message by its content, although the application has given it the subject of a `later` route.
    /// A handler that passes its payload on would get it back, again and again.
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
                group = group.get(), message_id = candidate.message.original_id, route = %self, later_route = %shadowed,
                "a route takes an enqueued message or a timer by its content, although a later route is for its subject; if \
                 the message is meant for that one, move it up"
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

    /// Describes the header or field of a message by which this route matches.
    pub(super) fn facts(&self, candidate: &Candidate<'_>) -> Vec<String> {
        match &self.matcher {
            Matcher::Header { name, .. } => candidate.describe_headers(name),
            Matcher::Field { field, .. } => vec![candidate.describe_field(field)],
            _ => Vec::new(),
        }
    }

    /// Returns whether this route matches every message of the other.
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

fn matches_pattern(pattern: &str, subject: &str) -> bool {
    let mut parts = subject.split('.');
    for wanted in pattern.split('.') {
        match (wanted, parts.next()) {
            (">", Some(_)) => return true,
            (wanted, Some(part)) if wanted == "*" || wanted == part => {}
            _ => return false,
        }
    }
    parts.next().is_none()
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
