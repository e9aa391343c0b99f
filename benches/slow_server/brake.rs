//! [`Brake`]: slows processes by stopping and continuing them, much as the processor quota of a container does.

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use inbox_benches::ledgers::Result;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

/// How long the processes run between two stops.
const SLICE: Duration = Duration::from_millis(10);

/// The processes to slow.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Target {
    Only(u32),
    /// The descendants of a process. PostgreSQL starts one for each connection.
    Below(u32),
}

impl Target {
    fn processes(self) -> Vec<u32> {
        match self {
            Self::Only(id) => vec![id],
            Self::Below(id) => {
                let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
                let children = children.split_whitespace().filter_map(|child| child.parse().ok());
                let with_descendants = |child| [vec![child], Self::Below(child).processes()].concat();
                children.flat_map(with_descendants).collect()
            }
        }
    }
}

/// Works until it is dropped. It is a process of its own, so that it can slow the benchmark too, and leaves nothing stopped
/// if that is killed.
pub(crate) struct Brake(Child);

impl Brake {
    pub(crate) fn apply(target: Target, share: f64) -> Result<Self> {
        if target.processes().is_empty() {
            return Err("cannot slow the server, because /proc does not list its processes".into());
        }
        let mut command = Command::new(std::env::current_exe()?);
        command.args([
            "--brake",
            &serde_json::to_string(&target)?,
            "--share",
            &share.to_string(),
        ]);
        // Ctrl-C does not reach another group.
        Ok(Self(command.process_group(0).stdin(Stdio::piped()).spawn()?))
    }
}

impl Drop for Brake {
    fn drop(&mut self) {
        // This closes its input first.
        let _ = self.0.wait();
    }
}

/// Lets the target run for a share of the time, until standard input ends.
pub(crate) fn work(target: Target, share: f64) {
    let input = thread::spawn(|| io::copy(&mut io::stdin(), &mut io::sink()));
    let mut continued = Instant::now();
    while !input.is_finished() {
        thread::sleep(SLICE);
        let processes = target.processes();
        send(Signal::STOP, &processes);
        // On a busy machine, they have run for longer than a slice.
        thread::sleep(continued.elapsed().mul_f64(1.0 / share - 1.0));
        continued = Instant::now();
        send(Signal::CONT, &processes);
    }
}

fn send(signal: Signal, processes: &[u32]) {
    for id in processes
        .iter()
        .filter_map(|id| Pid::from_raw(i32::try_from(*id).ok()?))
    {
        // It may have ended.
        let _ = kill_process(id, signal);
    }
}
