//! Backups of a server's files.

use std::path::Path;
use std::process::Command;

use crate::postgres::run;
use crate::{MySql, Postgres, Redis, Server};

/// A server that can go back to an earlier state. Both methods crash it and start it again, and panic if that fails.
pub trait Backup {
    /// Copies its files, like a snapshot of the disk.
    fn back_up(&mut self);

    /// Replaces its files with the last copy.
    fn restore(&mut self);
}

impl<S: Files> Backup for S {
    fn back_up(&mut self) {
        self.while_down(&mut |folder| replace(&folder.join("backup"), &folder.join(S::DATA)));
    }

    fn restore(&mut self) {
        self.while_down(&mut |folder| replace(&folder.join(S::DATA), &folder.join("backup")));
    }
}

trait Files: Server {
    /// The folder of the data, within that of the server.
    const DATA: &str;
}

impl Files for Postgres {
    const DATA: &str = "data";
}

impl Files for MySql {
    const DATA: &str = "data";
}

/// Only for a [durable](Redis::DURABLE) server.
impl Files for Redis {
    const DATA: &str = "appendonlydir";
}

/// Makes `folder` a copy of `original`, with the same owner.
pub(crate) fn replace(folder: &Path, original: &Path) {
    let _ = std::fs::remove_dir_all(folder);
    run(Command::new("cp").arg("-aT").args([original, folder]));
}
