//! [`Route`]: which messages a handler gets, and in which order.

use std::fmt;
use std::sync::Arc;

use inbox_core::Message;

use super::Payload;
use crate::handler::plan::Order;
use crate::options::Selector;

/// The header of a CloudEvent's type for Kafka, for NATS, and twice for AMQP.
const CLOUD_EVENT_TYPES: [&str; 4] = ["ce_type", "ce-type", "cloudEvents_type", "cloudEvents:type"];

/// Says which messages a handler gets, and in which order. A plain text stands for [`Route::subject`].
///
/// ```
/// use inbox_consumer::Route;
///
/// let all_countries = Route::subject("orders.*.created");
/// let by_type = Route::cloud_event("com.example.order.paid").in_order_of(|customer: String| customer);
/// let at_once = Route::header("Type", "PageViewed").unordered();
/// ```
#[derive(Debug, Clone)]
#[must_use = "a route does nothing until it has a handler"]
pub struct Route {
    matcher: Matcher,
    ordering: Ordering,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Matcher {
    Subject(String),
    Pattern(String),
    Header { name: String, value: String },
    CloudEvent(String),
}

#[derive(Debug, Clone)]
enum Ordering {
    OfTheConsumer,
    None,
    By(Selector<Option<String>>),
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

    /// Matches CloudEvents of this type, in the binary mode of any broker, which has the type in a header.
    pub fn cloud_event(event_type: impl Into<String>) -> Self {
        Self::new(Matcher::CloudEvent(event_type.into()))
    }

    /// Takes the [ordering key](crate::Consumer::in_order_of) of this route's messages from their payload, instead of using the
    /// consumer's. Equal keys of different routes are one key.
    ///
    /// Enqueued messages keep the key that they were given there.
    pub fn in_order_of<P: Payload, K: ToString>(mut self, key: impl Fn(P) -> K + Send + Sync + 'static) -> Self {
        let key = move |message: &Message| P::decode(message).ok().map(|payload| key(payload).to_string());
        self.ordering = Ordering::By(Selector(Arc::new(key)));
        self
    }

    /// Gives this route's messages no ordering key, even if the consumer has one.
    pub fn unordered(mut self) -> Self {
        self.ordering = Ordering::None;
        self
    }

    const fn new(matcher: Matcher) -> Self {
        Self {
            matcher,
            ordering: Ordering::OfTheConsumer,
        }
    }

    pub(super) fn matches(&self, message: &Message) -> bool {
        match &self.matcher {
            Matcher::Subject(subject) => *subject == message.subject,
            Matcher::Pattern(pattern) => fits(pattern, &message.subject),
            Matcher::Header { name, value } => message.headers.get(name) == Some(value),
            Matcher::CloudEvent(event_type) => message.headers.iter().any(|(name, value)| {
                // Bridges from HTTP write `Ce-Type`.
                value == event_type.as_bytes() && CLOUD_EVENT_TYPES.iter().any(|known| known.eq_ignore_ascii_case(name))
            }),
        }
    }

    /// Returns whether this route matches every message of the other.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (&self.matcher, &other.matcher) {
            (Matcher::Pattern(wide), Matcher::Subject(subject)) => fits(wide, subject),
            (Matcher::Pattern(wide), Matcher::Pattern(narrow)) => {
                fits(wide, narrow) && (wide.ends_with('>') || !narrow.ends_with('>'))
            }
            (own, other) => own == other,
        }
    }

    pub(super) fn mistake(&self) -> Option<String> {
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

    pub(super) const fn has_key(&self) -> bool {
        matches!(self.ordering, Ordering::By(_))
    }

    pub(super) const fn has_order(&self) -> bool {
        !matches!(self.ordering, Ordering::OfTheConsumer)
    }

    pub(super) fn order_of(&self, message: &Message) -> Order {
        match &self.ordering {
            Ordering::OfTheConsumer => Order::OfTheConsumer,
            Ordering::None => Order::None,
            Ordering::By(key) => key.0(message).map_or_else(
                || {
                    tracing::warn!(
                        message_id = %message.id, route = %self,
                        "cannot decode the payload for its ordering key, so later messages with that key do not wait for this \
                         one; read the key with a type that has only its field"
                    );
                    Order::OfTheConsumer
                },
                Order::Key,
            ),
        }
    }
}

fn fits(pattern: &str, subject: &str) -> bool {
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
        match &self.matcher {
            Matcher::Subject(subject) | Matcher::Pattern(subject) => write!(f, "{subject:?}"),
            Matcher::Header { name, value } => write!(f, "for the header {name:?} with {value:?}"),
            Matcher::CloudEvent(event_type) => write!(f, "for the CloudEvent {event_type:?}"),
        }
    }
}
