//! [`UntypedWarning`]: detects that `ignore_unknown` is dropping messages whose type no route can read.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use super::candidate::Candidate;
use super::route::Route;
use crate::handler::plan::GroupName;

/// Warns about routes that read the message type from the wrong header or field. Such routes match nothing, so
/// `ignore_unknown` would silently drop every message.
#[derive(Default)]
pub(super) struct UntypedWarning {
    has_warned: AtomicBool,
}

impl UntypedWarning {
    /// Warns once if some routes match on content (a header, field or CloudEvent type), but the ignored message has
    /// none of the values that they read.
    pub(super) fn check(&self, routes: &mut dyn Iterator<Item = &Route>, ignored: &Candidate<'_>, group: &GroupName) {
        let mut by_content = routes.filter(|route| route.subject_pattern().is_none()).peekable();
        let Some(&first) = by_content.peek() else {
            return;
        };
        if by_content.any(|route| route.has_value(ignored)) || self.has_warned.swap(true, Relaxed) {
            return;
        }
        tracing::warn!(
            group = group.get(), message_id = ignored.message.original_id, subject = ignored.message.subject,
            route = %first, found = ignored.outline(),
            "ignored a message in which no route can read a type, so `ignore_unknown` may drop messages that you need; check \
             the path of the routes' field, the case of their header's name, and the format of the payload. If the message \
             is not for you, name it with `ignore`"
        );
    }
}
