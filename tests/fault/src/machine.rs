//! The disk or the clock of a single store, if a fault needs one.

use std::path::{Path, PathBuf};

use inbox::BoxError;
use inbox_test_servers::{Clock, Disk, Server};

use crate::arguments::{Arguments, Fault};

pub(crate) enum Machine {
    Ordinary,
    WithDisk(Disk),
    WithClock(Clock),
}

impl Machine {
    /// Without a server, the store is a file, and runs in the consumer processes.
    pub(crate) fn new(arguments: &Arguments, server: Option<&mut dyn Server>, folder: &Path) -> Result<Self, BoxError> {
        Ok(if arguments.wants(Fault::CutPower) {
            Self::WithDisk(server.map_or_else(Disk::new, Disk::under)?)
        } else if arguments.wants(Fault::StepClock) {
            Self::WithClock(server.map_or_else(|| Clock::in_folder(folder), Clock::of)?)
        } else {
            Self::Ordinary
        })
    }

    /// Returns the path for a store that is a file.
    pub(crate) fn file(&self, folder: &Path) -> PathBuf {
        self.disk().map_or(folder, Disk::path).join("store.db")
    }

    pub(crate) const fn disk(&self) -> Option<&Disk> {
        match self {
            Self::WithDisk(disk) => Some(disk),
            _ => None,
        }
    }

    pub(crate) const fn clock(&self) -> Option<&Clock> {
        match self {
            Self::WithClock(clock) => Some(clock),
            _ => None,
        }
    }
}
