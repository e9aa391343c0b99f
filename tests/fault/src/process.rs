//! Starts, stops and kills a consumer process.

use std::io::{self, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use inbox_test_servers::{Host, Proxy};
use rustix::process::{Pid, Signal, kill_process};

use crate::machine::Machine;
use crate::topology::Topology;
use crate::wait::{PATIENCE, happens_within};
use crate::workload::PROCESSES;
use crate::{broker, journal};

/// The line on its input that asks a process to crash in a handler. Any other line asks it to shut down.
pub(crate) const CRASH: &str = "crash";

/// A consumer process with its own proxies. Dropping this kills it.
pub(crate) struct Process {
    command: Command,
    child: Child,
    unexpected_end: Option<ExitStatus>,
    may_crash: bool,
    pub(crate) to_broker: Vec<Proxy>,
    pub(crate) to_store: Vec<Proxy>,
}

impl Process {
    pub(crate) fn start(
        number: usize,
        store: &Topology,
        machine: &Machine,
        broker: &broker::Servers,
        may_split: bool,
        journal: &Path,
    ) -> io::Result<Self> {
        let (to_store, store_url) = store.link(number % PROCESSES);
        let (to_broker, broker_url) = broker.link(number, may_split);
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(std::env::args_os().skip(1))
            .args(["consumer", &number.to_string(), &store_url, &broker_url])
            .arg(journal)
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(journal::open(journal)?);
        // The processes of the second service are on no host, so they reach both sides.
        if let Some(host) = Host::ALL.get(number).filter(|_| may_split) {
            command.gid(host.group_id());
        }
        if let (Topology::Sqlite(_), Some(clock)) = (store, machine.clock()) {
            clock.preload(&mut command);
        }
        Ok(Self {
            child: command.spawn()?,
            command,
            unexpected_end: None,
            may_crash: false,
            to_broker,
            to_store,
        })
    }

    /// Returns how the process has first ended by itself, or with an error.
    pub(crate) fn unexpected_end(&mut self) -> io::Result<Option<ExitStatus>> {
        let is_asked_for = |status: &ExitStatus| self.may_crash && status.signal() == Some(Signal::KILL.as_raw());
        let end = self.child.try_wait()?.filter(|status| !is_asked_for(status));
        self.unexpected_end = self.unexpected_end.or(end);
        Ok(self.unexpected_end)
    }

    /// Call [`start_again`](Self::start_again) next.
    pub(crate) fn kill(&mut self) -> io::Result<()> {
        self.unexpected_end()?;
        self.child.kill()?;
        self.child.wait().map(drop)
    }

    pub(crate) fn kill_and_restart(&mut self) -> io::Result<()> {
        self.kill()?;
        self.start_again()
    }

    /// Starts a new process in the place of one that has ended.
    pub(crate) fn start_again(&mut self) -> io::Result<()> {
        self.may_crash = false;
        self.child = self.command.spawn()?;
        Ok(())
    }

    /// Asks the process to crash in one of its next handlers.
    pub(crate) fn ask_for_crash(&mut self) -> io::Result<()> {
        if let (None, Some(input)) = (self.unexpected_end()?, &mut self.child.stdin) {
            writeln!(input, "{CRASH}")?;
            self.may_crash = true;
        }
        Ok(())
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Asks the process to shut down.
    pub(crate) fn leave(&mut self) -> io::Result<()> {
        match (self.unexpected_end()?, &mut self.child.stdin) {
            (None, Some(input)) => writeln!(input),
            _ => self.child.kill(),
        }
    }

    /// Waits until the process has [left](Self::leave).
    pub(crate) fn wait_until_gone(&mut self) -> io::Result<()> {
        if !happens_within(PATIENCE, || self.has_ended()) {
            return Err(io::Error::other("a process does not shut down"));
        }
        let status = self.child.wait()?;
        if !status.success() {
            self.unexpected_end.get_or_insert(status);
        }
        Ok(())
    }

    /// Waits until the process has [left](Self::leave), and starts a new one.
    pub(crate) fn rejoin(&mut self) -> io::Result<()> {
        self.wait_until_gone()?;
        self.start_again()
    }

    pub(crate) fn signal(&mut self, signal: Signal) -> io::Result<()> {
        // After a process has ended, another one can get its id.
        if self.child.try_wait()?.is_none() {
            kill_process(Pid::from_child(&self.child), signal)?;
        }
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
