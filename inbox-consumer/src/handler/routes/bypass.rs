//! [`BypassWarning`]: detects a custom handler that wraps `Routes` and calls `Handler::handle` on them.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use inbox_core::store::internal::cut_text;
use inbox_core::{Message, for_consumers};

use super::candidate::Candidate;
use super::route::{Ordering, Route};
use crate::broker::publisher::looks_enqueued;
use crate::engine::options::policy::Overrides;
use crate::handler::plan::GroupName;

/// Reports `Routes` that are wrapped in a custom handler. The consumer never sees the settings of such routes, so their
/// ordering keys, limits and schedules would silently have no effect.
#[derive(Default)]
pub(super) struct BypassWarning {
    has_warned: AtomicBool,
    /// Whether we have already looked for settings that the consumer ignores. Settings never change, so once is enough.
    has_seen_settings: AtomicBool,
}

/// Which settings are configured on `Routes` as a whole instead of on a single route.
#[derive(Clone, Copy)]
pub(super) struct SharedSettings {
    pub(super) has_key: bool,
    pub(super) has_lease: bool,
    pub(super) has_schedules: bool,
}

impl BypassWarning {
    /// Called when a custom handler passes `message` to the routes. Logs an error, at most once, if that makes the
    /// consumer ignore any of the routes' settings. Does nothing outside a consumer, as in a unit test.
    ///
    /// Also sets `name` to the consumer's group, for use in the routes' other warnings.
    pub(super) fn check(
        &self,
        routes: &mut dyn Iterator<Item = &Route>,
        shared: SharedSettings,
        name: &GroupName,
        message: &Message,
    ) {
        // An enqueued message that matches no route normally waits for a newer consumer that has one. Wrapping the
        // routes disables that too, so we check every enqueued message.
        let mut would_wait = looks_enqueued(message);
        if self.has_warned.load(Relaxed) || (self.has_seen_settings.load(Relaxed) && !would_wait) {
            return;
        }
        let Some(group) = for_consumers::handled_group() else {
            return;
        };
        name.set(&group);
        self.has_seen_settings.store(true, Relaxed);
        let candidate = Candidate::new(message);
        let mut lost = Vec::new();
        for route in routes {
            lost.extend(ignored_settings(route));
            would_wait = would_wait && !route.matches(&candidate);
        }
        lost.extend(shared.has_key.then_some(ORDER));
        lost.extend(shared.has_lease.then_some("the lease"));
        lost.extend(shared.has_schedules.then_some("schedules"));
        lost.extend(would_wait.then_some("the wait of enqueued messages for a consumer that knows their type"));
        if !lost.is_empty() && !self.has_warned.swap(true, Relaxed) {
            log(group.as_str(), message, lost);
        }
    }
}

const ORDER: &str = "ordering keys";

fn ignored_settings(route: &Route) -> impl Iterator<Item = &'static str> {
    let Overrides {
        attempts,
        backoff,
        handler_timeout,
    } = route.overrides;
    let settings = [
        (matches!(route.ordering, Ordering::By(_)), ORDER),
        (route.has_step, "steps before the transaction"),
        (route.has_failure_handler, "failure handlers"),
        (route.rate.is_some(), "rate limits"),
        (route.concurrency.is_some(), "caps"),
        (attempts.is_some(), "attempts"),
        (backoff.is_some(), "backoff"),
        (handler_timeout.is_some(), "time limits"),
    ];
    settings.into_iter().filter_map(|(is_set, name)| is_set.then_some(name))
}

fn log(group: &str, message: &Message, mut lost: Vec<&str>) {
    lost.sort_unstable();
    lost.dedup();
    tracing::error!(
        code = "route_settings_ignored",
        group,
        message_id = &*cut_text(&message.original_id),
        lost = lost.join(", "),
        help = "Deduplication still works, but depending on `lost`, messages may run out of order, too fast, or \
                without their lease or failure handler. Ask the developers to pass `Routes` to the consumer instead of \
                calling `Routes::handle`, and to move the wrapper's code to `Routes::around_with`. Logged once.",
        "the application wraps its message router (`Routes`), so the settings in `lost`, such as ordering or rate \
         limits, are ignored"
    );
}
