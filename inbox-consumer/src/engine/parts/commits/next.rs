//! [`NextTransactions`]: opens the next transaction of a busy consumer while the previous one commits.
//!
//! A message takes five database round trips. Two of them only acquire a connection and begin the transaction. We save
//! that time in one of two ways:
//!
//! - If the store supports it, we *chain*: one request commits and begins the next transaction.
//! - Otherwise, we begin the next transaction on a second connection during the commit.
//!
//! The new transaction stays empty until a worker uses it, so its handler still sees all earlier commits.
//! [`KeyCommits`] decides whether the transaction is recent enough for messages with an ordering key.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join;
use inbox_core::store::internal::idle_limit;
use inbox_core::{Result, Transactions, for_consumers};
use tokio::time::Instant;

use super::chained::Chained;
use super::early_begin::EarlyBegin;
use super::key_commits::KeyCommits;
use crate::engine::job::Job;
use crate::engine::options::{Options, StepMode};
use crate::engine::store::{AnyInbox, AnyTx};

pub(crate) struct NextTransactions {
    /// The server-side idle timeout for transactions that we begin before a worker needs them. We do not know yet which
    /// handler will run, so it is long enough for any. `None` if we never begin transactions in advance.
    idle_limit: Option<Duration>,
    is_wanted: AtomicBool,
    /// Whether the store has ever begun the next transaction as part of a commit. If so, commits no longer need to
    /// begin one on a second connection.
    store_chains: AtomicBool,
    chained: Chained,
    early_begin: EarlyBegin,
    key_commits: KeyCommits,
}

impl NextTransactions {
    pub(super) fn new(shards: &[&AnyInbox], options: &Options) -> Self {
        // Do not begin a transaction in advance if:
        // - There are several shards. We cannot know which shard the next batch needs.
        // - The application has a hook that runs before the transaction (a step). The transaction would sit idle.
        let is_used_at_once = options.step == StepMode::None;
        let idle_limit = match shards {
            [only] if is_used_at_once => Some(idle_limit(only.store(), options.max_timeout())),
            _ => None,
        };
        Self {
            idle_limit,
            is_wanted: AtomicBool::new(false),
            store_chains: AtomicBool::new(false),
            chained: Chained::default(),
            early_begin: EarlyBegin::default(),
            key_commits: KeyCommits::default(),
        }
    }

    /// Sets whether another batch is ready to start as soon as a worker finishes.
    pub(crate) fn set_wanted(&self, is_wanted: bool) {
        self.is_wanted.store(is_wanted, Ordering::Relaxed);
    }

    /// Returns the idle timeout for the next transaction, or `None` if we should not begin that transaction in advance.
    fn wanted(&self, inbox: &AnyInbox) -> Option<Duration> {
        self.idle_limit
            .filter(|_| self.is_wanted.load(Ordering::Relaxed) && inbox.store().can_begin_early())
    }

    /// Commits `tx`, the transaction of `jobs`. If another batch is ready, also tries to begin its transaction.
    pub(crate) async fn commit(&self, inbox: &AnyInbox, tx: AnyTx, jobs: &[Job]) -> Result<()> {
        let now = Instant::now();
        self.key_commits.record(jobs, now);
        let Some(idle_limit) = self.wanted(inbox) else {
            return for_consumers::commit(inbox, tx).await;
        };
        if !self.store_chains.load(Ordering::Relaxed) {
            self.early_begin.start();
        }
        if let Some(next) = for_consumers::commit_and_chain(inbox, tx, idle_limit).await? {
            self.store_chains.store(true, Ordering::Relaxed);
            self.chained.add(next, now);
        }
        Ok(())
    }

    /// Rolls back `tx`, whose messages all turned out to be duplicates. If another batch is ready to run, tries to
    /// begin that batch's transaction meanwhile.
    pub(crate) async fn roll_back(&self, inbox: &AnyInbox, tx: AnyTx) -> Result<()> {
        if self.wanted(inbox).is_some() {
            self.early_begin.start();
        }
        for_consumers::roll_back(inbox, tx).await
    }

    /// Returns an empty transaction, if one was prepared that suits `jobs`.
    pub(crate) async fn take(&self, jobs: &[Job]) -> Option<Result<AnyTx>> {
        let earliest = self.key_commits.earliest_begin(jobs);
        match self.chained.take(earliest) {
            Some(tx) => Some(Ok(tx)),
            None => self.early_begin.take(earliest).await,
        }
    }

    /// Begins transactions early, and rolls back unused ones. It never returns.
    pub(crate) async fn run(&self, inbox: &AnyInbox) {
        let Some(idle_limit) = self.idle_limit else {
            return pending().await;
        };
        join(
            self.early_begin.offer_loop(inbox, idle_limit),
            self.chained.expire_loop(inbox),
        )
        .await;
    }

    /// Drops the unused transactions, because the rest of the shutdown may need their connections.
    pub(crate) fn close(&self) {
        self.chained.clear();
    }
}
