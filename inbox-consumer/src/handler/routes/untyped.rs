//! [`UntypedWarning`]: warns if messages are being dropped because the routes look for the message type in the wrong
//! place.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use super::candidate::Candidate;
use super::route::Route;
use crate::handler::plan::GroupName;

/// Warns about routes that read the message type from the wrong header or field. Such routes match nothing. With
/// `Routes::ignore_unknown`, which drops unmatched messages, every message would then be lost silently.
#[derive(Default)]
pub(super) struct UntypedWarning {
    has_warned: AtomicBool,
}

impl UntypedWarning {
    /// Checks a message that is being dropped because no route matched it.
    ///
    /// Some routes read a message type from a header, a JSON field or a CloudEvent. If the message has a type that we
    /// do not handle, dropping it is intended. If none of those routes finds a type at all, they may be misconfigured,
    /// so we warn once.
    pub(super) fn check(&self, routes: &mut dyn Iterator<Item = &Route>, ignored: &Candidate<'_>, group: &GroupName) {
        let mut by_content = routes.filter(|route| route.subject_pattern().is_none()).peekable();
        let Some(&first) = by_content.peek() else {
            return;
        };
        if by_content.any(|route| route.has_value(ignored)) || self.has_warned.swap(true, Relaxed) {
            return;
        }
        tracing::warn!(
            code = "message_type_unreadable",
            group = group.get(), message_id = ignored.message.original_id, subject = ignored.message.subject,
            route = %first, found = ignored.outline(),
            help = "Have the developers compare `route` (where the type is expected) with `found` (what the message \
                    has), including letter case. Dropped messages count as processed, so after a fix, run `inbox \
                    forget MESSAGE_ID --group GROUP` for each one that you need, and have it resent. They can list \
                    unwanted ones with `Routes::ignore`. Logged once.",
            "dropped a message unprocessed because its type could not be read; `ignore_unknown` may be dropping \
             messages that you need"
        );
    }
}
