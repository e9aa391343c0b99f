//! Wires all features into the engine. No other module depends on all of them.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use inbox_core::Result;

use super::drain::DrainTask;
use crate::checkpoints;
use crate::engine::extension::Extension;
use crate::engine::options::{GroupKind, Startup};
use crate::engine::parts::Parts;
use crate::engine::run::Engine;
use crate::group::home::Home;
use crate::group::id_guard::IdGuard;
use crate::group::keep_records::KeepRecords;
use crate::group::old_collisions::CollisionLookups;
use crate::group::outbox_mark::{self, OutboxGuard};
use crate::group::pause::PauseWatcher;
use crate::group::retention::PurgeTasks;
use crate::limits::{LimitTasks, RateLimits};
use crate::timers::TimerTasks;
use crate::timers::schedule::Schedule;

pub(super) fn engine(mut parts: Parts, schedules: Vec<Schedule>, until: BoxFuture<'static, ()>) -> Result<Engine> {
    let home = Arc::new(Home::new(parts.inboxes()));
    let limits = RateLimits::new(&home, &parts.options)?.map(Arc::new);
    if let Some(limits) = limits.clone() {
        parts.rates = Some(limits);
    }
    if parts.options.group == GroupKind::Handlers {
        parts.check_taken = outbox_mark::reject_outbox_message;
    }
    let timers = TimerTasks {
        home: Arc::clone(&home),
        schedules,
    };
    let timers: Box<dyn Extension> = match parts.drain.clone() {
        Some(drain) => Box::new(DrainTask { drain, timers }),
        None => Box::new(timers),
    };
    // Extensions run their startup checks on each shard in this order. Two constraints apply:
    // - `KeepRecords` sets the TTL of new records, so it must precede `OutboxGuard`, which may write a record.
    // - `PurgeTasks` must come last. It measures how long the group has been idle, and the first purges keep records
    //   for that much longer.
    let mut extensions: Vec<Box<dyn Extension>> = vec![
        Box::new(KeepRecords::new(&parts)),
        timers,
        Box::new(LimitTasks { home, limits }),
        Box::new(OutboxGuard),
        Box::new(IdGuard::new(&parts)?),
        Box::new(CollisionLookups),
        Box::new(PauseWatcher),
        Box::new(PurgeTasks::new(&parts)),
    ];
    if parts.options.startup == Startup::Resumed {
        extensions.clear();
    }
    Ok(Engine {
        parts: Arc::new(parts),
        extensions,
        start_gate: checkpoints::start,
        until,
    })
}
