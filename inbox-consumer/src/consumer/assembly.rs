//! The one place that knows all features, and plugs them into the engine.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use inbox_core::Result;

use crate::checkpoints;
use crate::engine::extension::Extension;
use crate::engine::options::GroupUse;
use crate::engine::run::Engine;
use crate::engine::shared::Shared;
use crate::group::home::Home;
use crate::group::id_guard::IdGuard;
use crate::group::outbox_mark::{self, OutboxGuard};
use crate::group::pause::FollowPauses;
use crate::group::retention::{KeepRecords, Purges};
use crate::limits::{LimitTasks, Limits};
use crate::timers::TimerTasks;
use crate::timers::schedule::Schedule;

pub(super) fn engine(mut shared: Shared, schedules: Vec<Schedule>, until: BoxFuture<'static, ()>) -> Result<Engine> {
    let home = Arc::new(Home::new(shared.inboxes()));
    let limits = Limits::new(&home, &shared.options)?.map(Arc::new);
    if let Some(limits) = limits.clone() {
        shared.limits = Some(limits);
    }
    if shared.options.group == GroupUse::Handlers {
        shared.check_taken = outbox_mark::refuse;
    }
    // They check each shard in this order. The retention must hold before a relay writes its mark, and the idle time from which
    // purges count must be read last.
    let extensions: Vec<Box<dyn Extension>> = vec![
        Box::new(KeepRecords),
        Box::new(TimerTasks {
            home: Arc::clone(&home),
            schedules,
        }),
        Box::new(LimitTasks { home, limits }),
        Box::new(OutboxGuard),
        Box::new(IdGuard),
        Box::new(FollowPauses),
        Box::new(Purges::new(&shared)),
    ];
    Ok(Engine {
        shared: Arc::new(shared),
        extensions,
        start_gate: checkpoints::start,
        until,
    })
}
