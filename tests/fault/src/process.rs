//! Starts, stops and kills a consumer process.

use std::io::{self, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use inbox_test_servers::Proxy;
use rustix::process::{Pid, Signal, kill_process};

use crate::topology::Topology;
use crate::wait::PATIENCE;
use crate::workload::PROCESSES;
use crate::{broker, journal};

/// A consumer process with its own proxies. Dropping this kills it.
pub(crate) struct Process {
    command: Command,
    child: Child,
    has_ended: bool,
    pub(crate) to_broker: Vec<Proxy>,
    pub(crate) to_store: Option<Proxy>,
}

impl Process {
    pub(crate) fn start(number: usize, store: &Topology, broker: &broker::Servers, journal: &Path) -> io::Result<Self> {
        let (to_store, store_url) = store.link(number % PROCESSES);
        let (to_broker, broker_url) = broker.link(number);
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(std::env::args_os().skip(1))
            .args(["consumer", &number.to_string(), &store_url, &broker_url])
            .arg(journal)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(journal::open(journal)?);
        Ok(Self {
            child: command.spawn()?,
            command,
            has_ended: false,
            to_broker,
            to_store,
        })
    }

    /// Returns whether the process has ever ended by itself, or with an error.
    pub(crate) fn has_ended(&mut self) -> io::Result<bool> {
        self.has_ended |= self.child.try_wait()?.is_some();
        Ok(self.has_ended)
    }

    pub(crate) fn kill_and_restart(&mut self) -> io::Result<()> {
        self.has_ended()?;
        self.child.kill()?;
        self.child.wait()?;
        self.child = self.command.spawn()?;
        Ok(())
    }

    /// Asks the process to shut down.
    pub(crate) fn leave(&mut self) -> io::Result<()> {
        match (self.has_ended()?, &mut self.child.stdin) {
            (false, Some(input)) => writeln!(input),
            _ => self.child.kill(),
        }
    }

    /// Waits until the process has [left](Self::leave), and starts a new one.
    pub(crate) fn rejoin(&mut self) -> io::Result<()> {
        let start = Instant::now();
        while self.child.try_wait()?.is_none() {
            if start.elapsed() > PATIENCE {
                return Err(io::Error::other("a process does not shut down"));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        self.has_ended |= !self.child.wait()?.success();
        self.child = self.command.spawn()?;
        Ok(())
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
