//! Faults that do not heal. The work must continue while they last.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use inbox::BoxError;
use inbox_test_servers::{Fault, Proxy};
use rustix::process::{Signal, getpid, kill_process};

use crate::process::Process;
use crate::topology::Topology;
use crate::wait::{PATIENCE, happens_within};
use crate::workload::id_of;

/// So many orders after the newest effect must get theirs too. They include those that the fault has hit.
const FURTHER_ORDERS: i64 = 30;

/// Blocks until it has read which orders have their effect in the first group, which is an ordered one.
pub(crate) type ReadFinished = Box<dyn Fn() -> Result<HashSet<i64>, BoxError> + Send>;

/// Asks one handler of any process to freeze. It is a file, which only one of them can delete.
pub(crate) struct FreezeRequest(PathBuf);

impl FreezeRequest {
    pub(crate) fn beside(journal: &Path) -> Self {
        Self(journal.with_extension("freeze"))
    }

    /// Stops this process if the test has asked for that.
    pub(crate) fn obey(&self) -> Result<(), BoxError> {
        if fs::remove_file(&self.0).is_ok() {
            tracing::info!("freezing in a handler");
            kill_process(getpid(), Signal::STOP)?;
        }
        Ok(())
    }
}

/// Its methods take the processes of the first service.
pub(crate) struct LastingFaults {
    pub(crate) read_finished: ReadFinished,
    pub(crate) freeze: FreezeRequest,
}

impl LastingFaults {
    /// Swallows the commit of a handler, and then any commit, which is mostly one of the library itself.
    pub(crate) fn swallow_commits(&self, processes: &[Process], store: &Topology) -> Result<(), BoxError> {
        swallow_one(processes, &[store.ordered_effect(), store.commit()])?;
        swallow_one(processes, &[store.commit()])?;
        self.require_progress("a commit stays swallowed")
    }

    pub(crate) fn lose_connections(&self, processes: &[Process]) -> Result<(), BoxError> {
        proxies(processes).for_each(|proxy| proxy.disturb(Fault::Vanish));
        self.require_progress("the old connections stay silent")
    }

    /// The process continues afterwards, and must then repeat no effect.
    pub(crate) fn stay_frozen(&self, processes: &mut [Process]) -> Result<(), BoxError> {
        fs::write(&self.freeze.0, "")?;
        if !happens_within(PATIENCE, || !self.freeze.0.exists()) {
            fs::remove_file(&self.freeze.0)?;
            return Err("no handler gets a message from the store any more".into());
        }
        self.require_progress("a process stays frozen")?;
        Ok(processes
            .iter_mut()
            .try_for_each(|process| process.signal(Signal::CONT))?)
    }

    /// Waits for the effects of all orders so far, and of some more. Fails if none of them comes for twice a handler's time limit.
    fn require_progress(&self, fault: &str) -> Result<(), BoxError> {
        let start = Instant::now();
        let newest = (self.read_finished)()?.into_iter().max().unwrap_or(0);
        let mut missing: Vec<i64> = (0..=newest + FURTHER_ORDERS).collect();
        let mut progress = start;
        while let Some(&first) = missing.first() {
            let count = missing.len();
            if progress.elapsed() > PATIENCE {
                return Err(format!("while {fault}, {count} orders are stuck, from {} on", id_of(first)).into());
            }
            sleep(Duration::from_secs(1));
            let finished = (self.read_finished)()?;
            missing.retain(|number| !finished.contains(number));
            if missing.len() < count {
                progress = Instant::now();
            }
        }
        println!(
            "while {fault}, the orders were finished after {} s",
            start.elapsed().as_secs()
        );
        Ok(())
    }
}

fn swallow_one(processes: &[Process], texts: &[&'static [u8]]) -> Result<(), BoxError> {
    proxies(processes).for_each(|proxy| proxy.swallow(texts));
    let has_swallowed = happens_within(PATIENCE, || proxies(processes).any(Proxy::has_swallowed));
    proxies(processes).for_each(|proxy| proxy.swallow(&[]));
    has_swallowed.then_some(()).ok_or("nothing commits any more".into())
}

fn proxies(processes: &[Process]) -> impl Iterator<Item = &Proxy> {
    processes.iter().flat_map(|process| &process.to_store)
}
