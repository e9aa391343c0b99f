//! [`Crew`]: what the partitions of a keeper share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use inbox_core::Result;
use inbox_core::for_consumers::meter;
use inbox_core::uuid::Uuid;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, mpsc, watch};

use super::rounds::Rounds;
use super::turns::Turns;
use crate::checkpoints::evidence::Seal;
use crate::checkpoints::gate::{Lanes, News};
use crate::checkpoints::servers::{Failure, Site};
use crate::checkpoints::shards::Shards;
use crate::engine::outage::{Outage, ends_run};
use crate::engine::source::standby::Role;

/// The keeper's ends of its gate.
pub(crate) struct Post {
    pub(crate) lanes: Arc<Mutex<Lanes>>,
    pub(crate) news: mpsc::UnboundedSender<(usize, News)>,
    pub(crate) role: watch::Receiver<Result<Role>>,
}

pub(super) struct Crew<'s> {
    pub(super) site: &'s Site,
    pub(super) shards: &'s Shards,
    pub(super) seal: &'s Seal,
    pub(super) post: &'s Post,
    /// Random.
    pub(super) process: u64,
    pub(super) rounds: Rounds<'s>,
    pub(super) turns: Turns,
    pub(super) has_warned_of_skips: AtomicBool,
    /// Whether the first anchor whose message was found for this purpose had another id.
    pub(super) has_other_ids: OnceCell<bool>,
    is_ready: AtomicBool,
    warning: WhileHeld<()>,
    outage: WhileHeld<Outage>,
}

/// Something that lasts for as long as any partition holds it.
struct WhileHeld<T>(Mutex<Weak<T>>);

impl<T> WhileHeld<T> {
    fn hold(&self, begin: impl FnOnce() -> T) -> Arc<T> {
        let mut current = self.0.lock();
        let held = current.upgrade().unwrap_or_else(|| Arc::new(begin()));
        *current = Arc::downgrade(&held);
        held
    }
}

/// Lasts until a step works again. The first of those that overlap is logged.
#[derive(Default)]
pub(super) struct Trouble {
    warning: Option<Arc<()>>,
    outage: Option<Arc<Outage>>,
}

impl<'s> Crew<'s> {
    pub(super) fn new(site: &'s Site, shards: &'s Shards, seal: &'s Seal, post: &'s Post, rounds: Rounds<'s>) -> Self {
        Self {
            site,
            shards,
            seal,
            post,
            process: Uuid::new_v4().as_u64_pair().1,
            rounds,
            turns: Turns::new(),
            has_warned_of_skips: AtomicBool::new(false),
            has_other_ids: OnceCell::new(),
            is_ready: AtomicBool::new(false),
            warning: WhileHeld(Mutex::default()),
            outage: WhileHeld(Mutex::default()),
        }
    }

    pub(super) fn tell(&self, news: News) {
        // The consumer's loop may have ended.
        let _ = self.post.news.send((self.site.shard, news));
    }

    pub(super) fn tell_ready(&self) {
        if !self.is_ready.swap(true, Ordering::Relaxed) {
            self.tell(News::Ready);
        }
    }

    pub(super) fn is_active(&self) -> bool {
        matches!(*self.post.role.borrow(), Ok(Role::Active))
    }

    /// Reports a failure, as an outage if deliveries wait. Returns it if the keeper cannot go on.
    pub(super) fn endure(&self, failure: Failure, is_asked: bool, trouble: &mut Trouble) -> Result<(), Failure> {
        let (site, group) = (self.site, self.site.store.group());
        let (error, outage) = match failure {
            Failure::Store(error) if ends_run(&error, self.rounds.has_worked()) => return Err(error.into()),
            Failure::Loss(_) | Failure::NoLog(_) => return Err(failure),
            Failure::Store(error) | Failure::Shard(error) => {
                let outage = is_asked.then(|| site.health.report(&error));
                (error, outage)
            }
            Failure::Log(error) => (error, is_asked.then(|| Outage::only_in(meter::broker_outage(group)))),
        };
        trouble.outage = outage.map(|outage| self.outage.hold(|| outage));
        let warn = || {
            if site.log.is_some() {
                tracing::warn!(%group, error = format!("{error:#}"), "cannot update the checkpoints; trying again");
            }
        };
        trouble.warning = Some(self.warning.hold(warn));
        Ok(())
    }
}
