//! [`NextTransactions`]: opens the next transaction of a busy consumer while the previous one commits.
//!
//! Acquiring a connection and beginning a transaction account for two of a message's five round trips. A store that can
//! chain a new transaction to the commit avoids both. Otherwise, we hide their latency by beginning early on another
//! connection. Nothing is claimed early, so handlers still see all earlier commits.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join;
use inbox_core::store::internal::idle_limit;
use inbox_core::{Result, Transactions, for_consumers};

use super::chained::Chained;
use super::early_begin::EarlyBegin;
use crate::engine::options::{Options, StepMode};
use crate::engine::store::{AnyInbox, AnyTx};

pub(crate) struct NextTransactions {
    /// The idle timeout for transactions that are opened ahead, long enough for any route. `None` if each worker must
    /// begin its own transaction.
    idle_limit: Option<Duration>,
    is_wanted: AtomicBool,
    /// Whether the store has ever chained a transaction.
    store_chains: AtomicBool,
    chained: Chained,
    early_begin: EarlyBegin,
}

impl NextTransactions {
    pub(super) fn new(shards: &[&AnyInbox], options: &Options) -> Self {
        // Do not open transactions ahead with several shards (we cannot know which is next), with a step (the
        // transaction would sit idle during it), or with a lookup before the claim (it needs a second connection, and a
        // pooler may have none left).
        let is_used_at_once = options.step == StepMode::None && !options.looks_up_before_claim();
        let idle_limit = match shards {
            [only] if is_used_at_once && only.store().can_begin_early() => {
                Some(idle_limit(only.store(), options.max_timeout()))
            }
            _ => None,
        };
        Self {
            idle_limit,
            is_wanted: AtomicBool::new(false),
            store_chains: AtomicBool::new(false),
            chained: Chained::default(),
            early_begin: EarlyBegin::default(),
        }
    }

    /// Sets whether another batch is ready to start as soon as a worker finishes.
    pub(crate) fn set_wanted(&self, is_wanted: bool) {
        self.is_wanted.store(is_wanted, Ordering::Relaxed);
    }

    /// Returns the idle timeout for the next transaction, or `None` if none should be opened ahead.
    fn wanted(&self) -> Option<Duration> {
        self.idle_limit.filter(|_| self.is_wanted.load(Ordering::Relaxed))
    }

    /// Commits, and prepares the next transaction if one is wanted.
    pub(crate) async fn commit(&self, inbox: &AnyInbox, tx: AnyTx) -> Result<()> {
        let Some(idle_limit) = self.wanted() else {
            return for_consumers::commit(inbox, tx).await;
        };
        if !self.store_chains.load(Ordering::Relaxed) {
            self.early_begin.start();
        }
        if let Some(next) = for_consumers::commit_and_chain(inbox, tx, idle_limit).await? {
            self.store_chains.store(true, Ordering::Relaxed);
            self.chained.add(next);
        }
        Ok(())
    }

    /// Rolls back a transaction that has found only duplicates, and prepares the next one if one is wanted.
    pub(crate) async fn roll_back(&self, inbox: &AnyInbox, tx: AnyTx) -> Result<()> {
        if self.wanted().is_some() {
            self.early_begin.start();
        }
        for_consumers::roll_back(inbox, tx).await
    }

    /// Returns an empty transaction, if one was prepared.
    pub(crate) async fn take(&self) -> Option<Result<AnyTx>> {
        match self.chained.take() {
            Some(tx) => Some(Ok(tx)),
            None => self.early_begin.take().await,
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
