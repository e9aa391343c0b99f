//! Backups of a server's files.

use std::path::Path;
use std::process::Command;

use crate::postgres::run;
use crate::{MySql, Postgres, Redis, Stop};

/// A server that can go back to an earlier state. Both methods crash it and start it again, and panic if that fails.
pub trait Backup {
    /// Copies its files, like a snapshot of the disk.
    fn back_up(&mut self);

    /// Replaces its files with the last copy.
    fn restore(&mut self);
}

impl<S: Files> Backup for S {
    fn back_up(&mut self) {
        self.while_stopped(|data| replace(&data.with_extension("backup"), data));
    }

    fn restore(&mut self) {
        self.while_stopped(|data| replace(data, &data.with_extension("backup")));
    }
}

trait Files {
    /// Calls `change` with the folder of the data.
    fn while_stopped(&mut self, change: fn(&Path));
}

impl Files for Postgres {
    fn while_stopped(&mut self, change: fn(&Path)) {
        self.stop(Stop::Immediate);
        change(&self.data_folder());
        self.start_again();
    }
}

impl Files for MySql {
    fn while_stopped(&mut self, change: fn(&Path)) {
        self.stop(Stop::Immediate);
        change(&self.folder().join("data"));
        self.start_again();
    }
}

/// Only for a [durable](Redis::DURABLE) server.
impl Files for Redis {
    fn while_stopped(&mut self, change: fn(&Path)) {
        self.kill();
        change(&self.folder().join("appendonlydir"));
        self.start_again();
    }
}

/// Makes `folder` a copy of `original`, with the same owner.
pub(crate) fn replace(folder: &Path, original: &Path) {
    let _ = std::fs::remove_dir_all(folder);
    run(Command::new("cp").arg("-aT").args([original, folder]));
}
