//! Backups of a server's files.

use std::path::Path;
use std::process::Command;

use crate::postgres::run;
use crate::{MySql, Postgres, Redis, Server};

/// A server that can be backed up and restored. Both methods crash and restart the server, and panic if that fails.
pub trait Backup {
    /// Copies the server's data files, like a disk snapshot.
    fn back_up(&mut self);

    /// Replaces the server's data files with the last backup.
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
    /// The name of the data folder inside the server's folder.
    const DATA: &str;
}

impl Files for Postgres {
    const DATA: &str = "data";
}

impl Files for MySql {
    const DATA: &str = "data";
}

/// Works only for a [durable](Redis::DURABLE) server, because the backup is a copy of the append-only files.
impl Files for Redis {
    const DATA: &str = "appendonlydir";
}

/// Makes `folder` a copy of `original`, with the same owner.
pub(crate) fn replace(folder: &Path, original: &Path) {
    let _ = std::fs::remove_dir_all(folder);
    run(Command::new("cp").arg("-aT").args([original, folder]));
}
